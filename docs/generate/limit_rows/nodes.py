"""The limits and timers of nodes and managers."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
