"""Reassembles a node's assignment from the pages that a manager sends (pure).

Invariants: a partly received assignment is never visible. A difference applies only to the exact
assignment that it was computed from. The sequence number never decreases, except through
`forget_sequence`.
"""

from __future__ import annotations

from cluster.dispatch.assignments import AssignmentChanges, join_pages, patch
from cluster.dispatch.messages import AssignmentDiff, FullAssignment
from cluster.model.assignment import Assignment


class SequenceError(Exception):
    """An assignment message is out of sequence, so the node must open a new session."""


class AssignmentInbox:
    """Holds the latest complete assignment, and the pages of the next one."""

    def __init__(self) -> None:
        self.sequence = 0
        """Raft index of `assignment`, or 0 if there is none."""
        self.assignment: Assignment | None = None
        self._pages = Assignment()
        self._base: int | None = None
        """The required base of the next difference, or None until a full assignment arrives."""

    def begin_session(self) -> None:
        """Discard partly received pages, and require a full assignment next."""
        self._pages = Assignment()
        self._base = None

    def forget_sequence(self) -> None:
        """Allow the next assignment to be older, as after the cluster is restored from a backup."""
        self.sequence = 0

    def receive(self, page: FullAssignment | AssignmentDiff) -> Assignment | None:
        """Add a page, and return the new assignment if it was the last page, or else None.

        Raises:
            SequenceError: If the page is outdated or is based on another assignment.
        """
        match page:
            case FullAssignment():
                return self._receive_full(page)
            case AssignmentDiff():
                return self._receive_diff(page)

    def _receive_full(self, page: FullAssignment) -> Assignment | None:
        if page.sequence < self.sequence:
            raise SequenceError(
                f"assignment {page.sequence} is older than the current one, {self.sequence}"
            )
        self._pages = join_pages(self._pages, page.page)
        return self._finish(self._pages, page.sequence) if page.is_last else None

    def _receive_diff(self, page: AssignmentDiff) -> Assignment | None:
        if self.assignment is None or self._base != page.base:
            raise SequenceError(
                f"assignment update is based on sequence {page.base}, expected {self._base}"
            )
        self._pages = join_pages(self._pages, page.changed)
        if not page.is_last:
            return None
        changes = AssignmentChanges(self._pages, page.removed)
        return self._finish(patch(self.assignment, changes), page.sequence)

    def _finish(self, assignment: Assignment, sequence: int) -> Assignment:
        self._pages = Assignment()
        self._base = self.sequence = sequence
        self.assignment = assignment
        return assignment
