"""Health checks are parsed and rendered in Docker's format."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats.engine_api.fields import Fields
from cluster.formats.engine_api.health import health_check_view, read_health_check
from cluster.model.container import HealthCheck
from cluster.model.errors import InvalidArgumentError

pytestmark = pytest.mark.promise("stored-formats")
SECONDS = st.integers(0, 86_400_000).map(lambda ms: ms / 1000)
TESTS = st.sampled_from([(), ("NONE",), ("CMD", "curl", "-f", "localhost"), ("CMD-SHELL", "true")])


def read(check: object) -> HealthCheck:
    return read_health_check(Fields({"Healthcheck": check}))


@given(st.builds(HealthCheck, TESTS, SECONDS, SECONDS, st.integers(0, 99), SECONDS, SECONDS))
def test_health_check_round_trips(check: HealthCheck) -> None:
    assert read(health_check_view(check)) == check


@pytest.mark.parametrize(
    ("check", "message"),
    [
        ({"Test": ["curl", "-f"]}, "CMD-SHELL"),
        ({"Test": ["CMD"]}, "CMD-SHELL"),
        ({"Test": "true"}, "a list"),
        ({"Interval": 999_999}, "Interval in HealthConfig cannot be less than 1ms"),
        ({"Retries": -1}, "Retries"),
    ],
)
def test_invalid_health_check_is_rejected(check: object, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        read(check)
