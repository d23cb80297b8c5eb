"""False alarms of our SWIM mode and of Lifeguard while some members are slow (virtual time).

The Lifeguard paper's interval experiment with 128 members, alpha 5 and beta 6: C members are
blocked for D and run for I, in turn, for 120 s. A false positive (FP) is a healthy member taken for
dead, at any member; FP- only counts those at healthy members. SWIM mode is the same program without
Lifeguard's health score and shrinking suspicions (`bench.support.gossip_scenarios.SWIM`).

What the numbers are not: the paper's. It ran memberlist in one hundred virtual machines for all of
C, D and I, and summed up; these are its prototype cells, one seed each, without a network card. Our
SWIM mode is better than the paper's: each node asks a suspect itself before it declares it dead.
"""

from __future__ import annotations

from bench.reporting.output import print_line, value
from bench.support.gossip_scenarios import (
    LIFEGUARD,
    PATTERNS,
    SWIM,
    BlockingPattern,
    FailureCounts,
    count_false_positives,
)
from bench.support.parallel import simulate

_SEED = 1
_PAPER = "the paper: SWIM 339,002 FP / 1,326 FP-, Lifeguard 1.53 % / 1.89 % of them"


def main() -> None:
    """Replay all cells in both modes and print."""
    jobs = [(case, is_swim) for case in PATTERNS for is_swim in (True, False)]
    counts = dict(zip(jobs, simulate(_run, jobs), strict=True))
    print_line("   C   D ms  I ms | SWIM FP / FP- | Lifeguard FP / FP-")
    totals = {True: [0, 0], False: [0, 0]}
    for case in PATTERNS:
        both = [counts[case, is_swim] for is_swim in (True, False)]
        where = f"{case.blocked:4} {1000 * case.blocked_s:6.0f} {1000 * case.normal_s:5.0f}"
        shown = " | ".join(f"{found.false:6} / {found.false_at_healthy:5}" for found in both)
        print_line(f"{where} | {shown}")
        for is_swim, found in zip((True, False), both, strict=True):
            totals[is_swim][0] += found.false
            totals[is_swim][1] += found.false_at_healthy
    print_line(f"   all cells      | {totals[True][0]} / {totals[True][1]} | "
        f"{totals[False][0]} / {totals[False][1]}")  # fmt: skip
    print_line(_PAPER)
    value("lifeguard_fp_at_healthy", totals[False][1])
    value("lifeguard_fp", totals[False][0])
    value("lifeguard_fp_swim_mode", totals[True][0])


def _run(job: tuple[BlockingPattern, bool]) -> FailureCounts:
    case, is_swim = job
    return count_false_positives(case, SWIM if is_swim else LIFEGUARD, seed=_SEED)
