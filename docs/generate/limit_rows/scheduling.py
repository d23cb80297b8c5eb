"""The limits and timers of tasks and deployments."""

from docs.generate.limit_rows import Sections

SECTIONS: Sections = {}
