"""The limits and timers of hostnames and certificates."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
