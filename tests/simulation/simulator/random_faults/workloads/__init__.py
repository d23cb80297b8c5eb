"""What the operators of a random run do, and what they must see. `mix` lists the actions."""
