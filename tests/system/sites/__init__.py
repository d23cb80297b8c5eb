"""One cluster on cloud, rented and home hosts, with real routers between them."""
