"""The guide's CI job works as written, from a clone that has neither secrets nor an SSH login."""

import re
from dataclasses import replace
from pathlib import Path

from cluster.client.errors import EXIT_UNREACHABLE
from tests.e2e.lab import wait_until
from tests.support.prerequisites import program, requires
from tests.support.walkthrough import missing_lines, section, walkthrough
from tests.system.tutorial.site import HOST, NODE, Site

pytestmark = requires(program("git"), program("curl"))
COMMIT = "git add -A; git -c user.name=a -c user.email=a@b commit -qm change"
PROJECT = {
    ".gitignore": "password\n",
    "password": "hunter2\n",
    "page": "first\n",
    "Dockerfile": """
        FROM busybox
        COPY page /www/index.html
        CMD ["httpd", "-f", "-p", "80", "-h", "/www"]
    """,
    "compose.yaml": """
        name: shop
        services:
          web:
            build: .
            init: true
            ports: ["8080:80"]
            secrets: [password]
            deploy:
              update_config: {order: start-first, failure_action: rollback}
        secrets:
          password: {file: password}
    """,
}


def test_job_deploys_reports_a_failure_and_is_revoked(site: Site, tmp_path: Path) -> None:
    manager = site.lab["m1"]
    manager.stop_daemon()
    manager.start_daemon("--socket-group=hivewire", "--api-listen=0.0.0.0:2376")
    wait_until("the nodes are ready", lambda: manager.hivewire("node ls").count("Ready") == 2)
    text = section("docs/guides/releases.md", "Deploy from CI").replace(NODE, manager.address)
    (tmp_path / "ci.md").write_text(text)
    success, failure = re.findall(r"(?s)```text\n(.*?)```", text)
    (project := tmp_path / "project").mkdir()
    for name, content in PROJECT.items():
        (project / name).write_text(content)
    laptop = replace(site, directory=project, env=site.env | {"HIVEWIRE_HOST": HOST})

    def run_job(status: int) -> str:
        key = (site.directory / "ci-key.txt").read_text()
        runner = replace(site, directory=tmp_path, env=site.env | {"HIVEWIRE_KEY": key})
        logins = site.logins()
        script = "rm -rf job; git clone -q project job; cd job; [ ! -e password ]; sh ci.sh"
        output = runner.run(script, status=status)
        assert site.logins() == logins
        return output

    with walkthrough(tmp_path / "ci.md", project, laptop.env) as reader:
        laptop.run(f"git init -q; {COMMIT}; hivewire stack deploy")
        reader.run("user add")

        commit = laptop.run(f"echo second > page; {COMMIT}; git rev-parse --short HEAD")
        output = run_job(0)
        assert not missing_lines(success, output), output
        assert f"release 2 of shop (commit {commit})" in output
        request = f"curl -fsS --noproxy '*' {output.splitlines()[-1].split()[1]}"
        assert laptop.run(request) == "second"
        shown = laptop.run("hivewire exec web cat /run/secrets/password")
        assert shown == "Using service shop_web\nhunter2"

        laptop.run(f"""sed -i 's|"/www"|"/missing"|' Dockerfile; {COMMIT}""")
        output = run_job(1)
        assert not missing_lines(failure, output), output
        assert laptop.run(request) == "second"

        reader.run("user rm")
        laptop.run(f"git checkout -q HEAD~ Dockerfile; echo third > page; {COMMIT}")
        assert "hivewire user add" in run_job(EXIT_UNREACHABLE)
        history = laptop.run("hivewire stack history --format '{{.Release}} {{.Result}}'")
        assert history.splitlines()[2:] == ["2 (current) succeeded", "3 failed, rolled back"]
