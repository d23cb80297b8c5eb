"""The limits and timers of volumes, exports and images."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
