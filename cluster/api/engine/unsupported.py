"""Empty lists and explicit errors for Docker Engine features that hivewire does not have.

Some of these routes are needed for `docker inspect NAME` to find a service. That command first
looks for a container, image, network, volume or plugin with the name. It tries the next type only
if it gets a 404 response in Docker's format.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.http.request import Handler, Route, json_response
from cluster.model.errors import NotFoundError, UnimplementedError

_MISSING = (("/plugins/{id:.+}/json", 'plugin "{}" not found'),)
_EMPTY = ("/plugins",)
_BUILD = (
    "use `build:` in a Compose file with `hivewire stack deploy`, or build on your computer (for "
    "example with `podman build`) and upload the image with `docker load`"
)
_PLUGINS = (
    "use overlay networks, and volumes of the `local` driver, which can also mount NFS and CIFS"
)
_WEBSOCKET = "attaching over a WebSocket is not supported: use `POST /containers/{id}/attach`"
_UNSUPPORTED = (
    ("POST", "/build", "build", _BUILD),
    ("POST", "/session", "build", _BUILD),
    ("POST", "/grpc", "build", _BUILD),
    ("POST", "/commit", "commit", _BUILD),
    ("GET", "/plugins/privileges", "plugin install", _PLUGINS),
    ("POST", "/plugins/pull", "plugin install", _PLUGINS),
    ("POST", "/plugins/create", "plugin create", _PLUGINS),
    ("DELETE", "/plugins/{name:.+}", "plugin rm", _PLUGINS),
    *(
        ("POST", f"/plugins/{{name:.+}}/{verb}", f"plugin {verb}", _PLUGINS)
        for verb in ("enable", "disable", "upgrade", "push", "set")
    ),
    ("PUT", "/volumes/{id}", "volume update", "create a new volume instead"),
)
"""The method, path, Docker CLI command and suggested alternative of each unsupported route."""


class UnsupportedRoutes:
    """Handlers for plugins and builds, which are not supported."""

    def routes(self) -> list[Route]:
        """Return the routes of the unsupported features."""
        routes = [Route("GET", path, self.empty_list) for path in _EMPTY]
        routes += [Route("GET", path, _not_found_handler(text)) for path, text in _MISSING]
        routes += [
            Route(
                method, path, _unsupported_handler(f"`docker {verb}` is not supported: {instead}")
            )
            for method, path, verb, instead in _UNSUPPORTED
        ]
        routes.append(Route("GET", "/containers/{id}/attach/ws", _unsupported_handler(_WEBSOCKET)))
        routes.append(Route("POST", "/build/prune", self.nothing_pruned))
        return routes

    async def empty_list(self, _request: web.Request) -> web.Response:
        """Respond with an empty JSON list."""
        return json_response([])

    async def nothing_pruned(self, _request: web.Request) -> web.Response:
        """Respond that no build cache was pruned, so that `docker system prune` succeeds."""
        return json_response({"CachesDeleted": [], "SpaceReclaimed": 0})


def reject_builder(container_name: str) -> None:
    """Reject the BuildKit container that buildx creates after `/grpc` has failed.

    buildx hides the response to `/grpc`, so this is the error that users of `docker build` see.

    Raises:
        UnimplementedError: If the name is that of such a container.
    """
    if container_name.startswith("buildx_buildkit_"):
        raise UnimplementedError(f"`docker build` is not supported: {_BUILD}")


def _unsupported_handler(text: str) -> Handler:
    async def handler(_request: web.Request) -> web.Response:
        raise UnimplementedError(text)

    return handler


def _not_found_handler(text: str) -> Handler:
    async def handler(request: web.Request) -> web.Response:
        raise NotFoundError(text.format(request.match_info["id"]))

    return handler
