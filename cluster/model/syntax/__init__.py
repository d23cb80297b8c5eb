"""Parses and formats values that users write, such as sizes and cron expressions (pure)."""
