"""Words a registry's failures, with Docker's wording where it exists, and a remedy (pure)."""

from typing import assert_never

from cluster.formats.images.image import (
    AccessDeniedError,
    ImageError,
    ImageNotFoundError,
    LoginRequiredError,
    RateLimitedError,
    SilentRegistryError,
)
from cluster.images.distribution.messages import Call, Cause, Failure, GetBlobs, Purpose, Target

TEXT_CHARS_MAX = 500


def explain(failure: Failure, call: Call, target: Target) -> ImageError:
    """Convert the untrusted failure of a call into the matching `ImageError`."""
    name, verb = target.reference, target.purpose.value
    text = "".join(it if it.isprintable() else " " for it in failure.text[:TEXT_CHARS_MAX])
    is_login = target.purpose is Purpose.LOGIN
    failed = f"login to {name.domain} failed" if is_login else f"failed to {verb} {name.familiar()}"
    match failure.cause:
        case Cause.UNAUTHORIZED | Cause.DENIED if is_login:
            return LoginRequiredError(f"{failed}: {text}")
        case Cause.UNAUTHORIZED | Cause.DENIED:
            needs_login = failure.cause is Cause.UNAUTHORIZED and target.purpose is Purpose.PULL
            return (LoginRequiredError if needs_login else AccessDeniedError)(
                f"{verb} access denied for {name.familiar_name}, repository does not exist or may "
                f"require 'docker login': {text}"
            )
        case Cause.NOT_FOUND if target.purpose is Purpose.PULL and not isinstance(call, GetBlobs):
            return ImageNotFoundError(f"manifest for {name.familiar()} not found: {text}")
        case Cause.LIMITED:
            return RateLimitedError(
                f"{text.rstrip('.')}. Registry {name.domain} has a rate limit. "
                f"{_limit_remedy(target)}"
            )
        case Cause.SILENT:
            return SilentRegistryError(
                f"request to registry {name.domain} timed out: {text}. Check the node's DNS, "
                "firewall and HTTPS_PROXY"
            )
        case Cause.NOT_FOUND | Cause.OTHER:
            return ImageError(text if target.purpose is Purpose.PULL else f"{failed}: {text}")
        case _:
            assert_never(failure.cause)


def _limit_remedy(target: Target) -> str:
    if target.purpose is not Purpose.PULL:
        return "Try again later"
    mirror = "add a mirror to /etc/containers/registries.conf on each node"
    if target.credentials:
        return f"It applies to your login: try again later, or {mirror}"
    return f"For a higher one, log in and pass --with-registry-auth, or {mirror}"
