"""The limits and timers of resources that tasks and strangers share."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
