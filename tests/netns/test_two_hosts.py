"""The benchmark for two real hosts, between two namespaces: that it runs, not what it says."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from bench.lab import inside
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.encrypted import two_wireguard_nodes
from tests.prerequisites import program, requires

pytestmark = [requires(program("iperf3")), NEEDS_TUNNELS]
COMMAND = (sys.executable, "-m", "bench.two_hosts")


def test_figures_of_all_three_ways(short_path: Path) -> None:
    with (
        two_wireguard_nodes(short_path) as (one, two),
        subprocess.Popen(
            inside(one.outside, *COMMAND, "serve"), stdout=subprocess.PIPE, text=True
        ) as serving,
    ):
        try:
            assert serving.stdout is not None
            assert serving.stdout.readline().startswith("serves at port")
            asking = (*COMMAND, "ask", str(one.address), "--rounds", "1", "--seconds", "1")
            for _ in range(2):  # the first one has left nothing behind
                asked = subprocess.run(
                    inside(two.outside, *asking), capture_output=True, text=True, check=True
                )
                rates = re.findall(r"^(.*): (.*) Gb/s", asked.stdout, re.MULTILINE)
                assert [name for name, _ in rates] == ["bare link", "overlay", "encrypted overlay"]
                assert all(float(rate) > 0 for _, rate in rates)
                assert re.search(r"^ratio encrypted_overlay \d", asked.stdout, re.MULTILINE)
        finally:
            serving.terminate()
