"""`build:` with the real buildah, and the reports of failed deployments."""

import json
from pathlib import Path

import pytest

from tests.system.tutorial.site import HOST, Site

DEPLOY = f"hivewire -H {HOST} stack deploy"
COMPOSE = """
services:
  app:
    init: true
    build:
      args: [GREETING]
      labels: {purpose: test}
      additional_contexts: {assets: assets}
      secrets: [token, {source: key, target: renamed}]
      extra_hosts: ["db:192.0.2.1"]
      ulimits: {nofile: 321}
      shm_size: 2m
      pull: true
      tags: ["app:1"]
      dockerfile_inline: |
        FROM busybox
        ARG GREETING
        COPY --from=assets logo /logo
        RUN --mount=type=secret,id=token --mount=type=secret,id=renamed \\
            (echo $$GREETING; cat /logo /run/secrets/*; echo; ulimit -n; grep db /etc/hosts) >/seen
        HEALTHCHECK --interval=1s CMD true
        CMD ["sleep", "600"]
secrets:
  token: {environment: TOKEN}
  key: {file: key}
"""


def test_build_options_take_effect_and_redeploy_changes_nothing(site: Site, tmp_path: Path) -> None:
    manager = site.lab["m1"]
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    site.run("mkdir assets; echo logo >assets/logo; echo key >key", cwd=tmp_path)
    assert "variable TOKEN is not set" in site.run(f"{DEPLOY} a", cwd=tmp_path, status=1)
    assert "no image a_app:latest" in site.run(f"{DEPLOY} --no-build a", cwd=tmp_path, status=1)
    (tmp_path / ".env").write_text("GREETING=hello\nTOKEN=token\n")
    assert "~ build     image   a_app:latest" in site.run(f"{DEPLOY} --dry-run a", cwd=tmp_path)
    assert "a_app" not in manager.hivewire("image ls") + site.run("buildah images")

    assert site.run(f"{DEPLOY} --quiet a", cwd=tmp_path) == ""
    seen = manager.hivewire("exec a_app cat /seen").split()
    assert seen == ["hello", "logo", "key", "token", "321", "192.0.2.1", "db"]
    (image,) = json.loads(manager.docker("image inspect app:1"))
    assert image["Config"]["Labels"]["purpose"] == "test"
    assert "healthy" in manager.docker("inspect --format {{.State.Health.Status}} a_app.1")
    assert manager.hivewire("secret ls --quiet") == ""
    (service,) = json.loads(manager.hivewire("service inspect a_app"))
    assert len(service["ImageCopies"][0]["Nodes"]) >= 2

    for option in ("", "--no-build", "--dry-run", "--resolve-image never"):
        output = site.run(f"{DEPLOY} --detach {option} a", cwd=tmp_path)
        action = "unknown  " if option == "--dry-run" else "unchanged"
        assert f"{action} service a_app" in output
        assert ": Uploaded" not in output
    assert len(manager.tasks("a_app")) == 1


@pytest.mark.promise("checked-deployment")
def test_failed_build_changes_nothing(site: Site, tmp_path: Path) -> None:
    dockerfiles = {"good": "FROM busybox", "bad": "FROM busybox\nRUN echo no compiler; false"}
    services = {name: {"build": {"dockerfile_inline": it}} for name, it in dockerfiles.items()}
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    output = site.run(f"{DEPLOY} --quiet b", cwd=tmp_path, status=1)
    assert "\nno compiler\n" in output
    assert "failed to build b_bad:latest" in output
    assert "b_" not in site.run(f"export DOCKER_HOST={HOST}; docker images; docker network ls")


def test_crashing_service_is_reported_with_inert_log_lines(site: Site) -> None:
    script = r'seq 30; printf "\033[31mno database\033]0;title\007\n" >&2; exit 3'
    options = "--name crash --restart-condition none --constraint node.hostname==w1"
    output = site.run(
        f"hivewire -H {HOST} service create {options} busybox sh -c '{script}'", status=1
    )
    assert "task crash.1 on w1: " in output
    assert "| no database" in output
    assert output.count("    | ") == 10
    assert "\x1b" not in output
    site.lab["m1"].hivewire("service rm crash")
