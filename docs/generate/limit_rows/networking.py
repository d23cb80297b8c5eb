"""The limits and timers of networks and policies."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
