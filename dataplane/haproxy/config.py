"""Renders HAProxy's configuration and its routing map from the sites.

Invariants: the text contains only constants, digests and values that `sites` has validated.
Hostnames and paths appear only in the map, which is data and has no directives. The same text works
with every version from `program.VERSION_MIN` on.

Every request evaluates every rule of the frontend, so those of unused features are omitted.

`docs/design/https.md` explains the rules. Source: HAProxy's configuration manual.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import batched

from dataplane.affinity import bucket_table
from dataplane.haproxy.descriptors import ROOT_VARIABLE, Descriptor
from dataplane.haproxy.records import LINE_BYTES_MAX, log_format
from dataplane.haproxy.sites import Affinity, Hsts, PathRule, Site, Upstream, upstreams_of
from dataplane.haproxy.visitors import (
    ACL_VALUES_MAX,
    client_scope,
    default_client_rules,
    visitor_rules,
)
from dataplane.proxy.connections import FIRST_REQUEST_S_MAX, HTTP_IDLE_S_MAX, STREAM_IDLE_S_MAX
from dataplane.proxy.connector import CONNECT_S_MAX
from dataplane.proxy.handover import SEPARATOR, SessionField, site_key
from dataplane.proxy.http1 import HEAD_BYTES_MAX
from dataplane.proxy.routes import ProxyBackend
from dataplane.proxy.table import TRIES_MAX

OLD_PROCESS_S_MAX = 24 * 3600
"""Time after a reload at which the replaced process closes its remaining connections."""
RATE_LIMITED_CLIENTS_MAX = 100_000
"""Number of clients that a service's rate limit tracks. The least recent ones are forgotten."""
HEADERS_MAX = 256
"""Number of header fields in a request or response."""
BUSY_REQUESTS = 2000
"""Number of open requests to one service above which `CLIENT_REQUESTS_MAX` applies."""
CLIENT_REQUESTS_MAX = 200
"""Number of HTTP/2 requests that one client may add to a busy service.

Each holds buffers and a connection to a replica, and costs the client only a few bytes. HTTP/1.1
needs a connection per request, which the HTTPS proxy limits.
"""
COMPRESSED_TYPES = (
    "text/html text/plain text/css text/csv text/javascript text/xml application/javascript "
    "application/json application/xml application/wasm image/svg+xml"
)
"""Server-sent events are not listed, because compression could delay them."""
_COMPRESSION = ("compression algo gzip", f"compression type {COMPRESSED_TYPES}")
_FLUSHING_VERSION = "2.8.1"
"""Earlier versions keep the last bytes of a compressed chunk until the next one arrives."""
_SECOND_PASS = f"{SEPARATOR}second-pass"
"""Ends the session description of the requests that `_first_pass` has passed on."""
_STREAM_CODING = "hivewire-stream"
POOLING = "pool-max-conn -1 pool-low-conn 1024 pool-purge-delay 5s"
"""Keeps idle connections to a replica, and closes half of the unused ones every 5 seconds.

A connection that has a client's source address serves only that client, so the default pool would
be too small. Some versions give a server that is added at run time no pool by default.
"""
_REWRITE_BYTES = 2048
"""Space in each buffer for the headers that are added."""
_NONE = "-"
_LOOKUP = f"map_beg({Descriptor.MAP.path})"
_SERVICE, _STRIPPED, _REDIRECT, _HSTS = (f"var(txn.rule),field({n},|)" for n in (1, 2, 3, 4))
_HAS_PRIVATE_PEER = "{ var(txn.rule) -m end |1 }"
"""The fields of a value in the routing map."""
_REMOVED_HEADERS = (
    "^(forwarded|x[^a-z0-9](forwarded.*|real[^a-z0-9]ip"
    "|(original|rewrite)[^a-z0-9](ur[il]|host|for|proto|prefix|method|forwarded.*))|proxy"
    "|content[^a-z0-9-]length|transfer[^a-z0-9-]encoding)$"
)
"""The same fields that `dataplane.proxy.http1` removes. HAProxy has lowercased the names."""


@dataclass(frozen=True, slots=True)
class Config:
    """The files that one HAProxy process reads when it starts."""

    text: str
    routing_map: str
    """One line per path rule: `SITE_KEY/PREFIX/ SERVICE|STRIPPED|REDIRECT|HSTS|PRIVATE`."""


def render(
    sites: Sequence[Site], threads: int = 1, description: str = _NONE, rotation: int = 0
) -> Config:
    """Return the configuration that serves `sites`.

    Args:
        sites: Sites with distinct hostnames.
        threads: Number of threads that HAProxy runs.
        description: A digest that the process reports in `show info`.
        rotation: Offset of the replica at which each round robin starts.
    """
    rules: defaultdict[str, list[PathRule]] = defaultdict(list)
    for rule in (rule for site in sites for rule in site.rules):
        rules[rule.upstream.service].append(rule)
    trusted = sites[0].trusted_proxies if sites else ()
    scope = client_scope(trusted)
    upstreams = upstreams_of(sites)
    compressed = [it.service for it in upstreams if it.compresses]
    has_private_peer = any(rule.has_private_peer for site in sites for rule in site.rules)
    sections = [
        _global(threads, description),
        _DEFAULTS,
        _ACCEPT,
        f'  log-format "{log_format(scope)}"\n',
        _indented(default_client_rules(trusted)),
        _ADMIT,
        _first_pass(compressed),
        _indented(visitor_rules(trusted)),
        _forwarded_headers(scope),
        _SET_SOURCE + (_SET_PRIVATE_SOURCE if has_private_peer else ""),
        _REPORT_TIMEOUT + (_SET_HSTS if any(site.hsts for site in sites) else ""),
        (_USE_COMPRESSOR if compressed else "") + _USE_BACKEND,
        _SUCCESSORS,
        *(
            "\n  ".join(_backend(upstream, rules[upstream.service], rotation, scope)) + "\n"
            for upstream in upstreams
        ),
    ]
    entries = dict(entry for site in sites for entry in _map_entries(site))
    # In reverse order, a prefix follows the longer ones that it covers.
    lines = (f"{key} {entries[key]}\n" for key in sorted(entries, reverse=True))
    return Config("\n".join(sections), "".join(lines))


def structure_digest(sites: Sequence[Site], environment: str) -> str:
    """Return a digest of everything that only a reload can change.

    Args:
        sites: The desired sites. Their replicas count only with source affinity.
        environment: Describes whatever else requires a reload, such as the program's version.
    """

    def stripped(rule: PathRule) -> PathRule:
        if rule.upstream.affinity is Affinity.SOURCE:
            return rule
        return replace(rule, upstream=replace(rule.upstream, backends=()))

    config = render([replace(site, rules=tuple(map(stripped, site.rules))) for site in sites])
    return _digest(f"{environment}\0{config.text}\0{config.routing_map}")


def backend_name(service: str) -> str:
    """Return the name of a service's `backend` section, and of its rate limit's table."""
    return f"service_{service}"


def server_name(backend: ProxyBackend) -> str:
    """Return the name of a replica in its `backend` section, which is also its address."""
    return f"{backend.address}:{backend.port}"


def server_arguments(upstream: Upstream, backend: ProxyBackend) -> str:
    """Return the words after a server's name, for both a `server` line and `add server`."""
    return f"{server_name(backend)} {POOLING}{' proto h2' if upstream.is_h2 else ''}"


def _global(threads: int, description: str) -> str:
    return f"""\
global
  description {description}
  nbthread {threads:d}
  hard-stop-after {OLD_PROCESS_S_MAX}s
  stats socket fd@{Descriptor.ADMIN} level admin
  log fd@{Descriptor.RECORDS} len {LINE_BYTES_MAX} format raw local0 info info
  tune.bufsize {HEAD_BYTES_MAX + 2 * _REWRITE_BYTES}
  tune.maxrewrite {_REWRITE_BYTES}
  tune.http.maxhdr {HEADERS_MAX}
  h2-workaround-bogus-websocket-clients
.if defined({ROOT_VARIABLE})
  chroot {Descriptor.ROOT.path}
.endif
"""


def _indented(rules: Iterable[str]) -> str:
    return "".join(f"  {rule}\n" for rule in rules)


def _proxy_status(error: str) -> str:
    return f'"hivewire; error={error}"'


def _unavailable(error: str) -> str:
    return f"status 503 hdr retry-after 5 hdr proxy-status {_proxy_status(error)}"


def _session(field: SessionField) -> str:
    return f"fc_pp_unique_id,field({field},{SEPARATOR})"


_DEFAULTS = f"""\
defaults
  mode http
  option idle-close-on-response
  option http-ignore-probes
  option abortonclose
  option redispatch 1
  retries {TRIES_MAX - 1}
  timeout connect {CONNECT_S_MAX:.0f}s
  timeout http-request {FIRST_REQUEST_S_MAX:.0f}s
  timeout http-keep-alive {HTTP_IDLE_S_MAX:.0f}s
  timeout client {STREAM_IDLE_S_MAX:.0f}s
  timeout server {STREAM_IDLE_S_MAX:.0f}s
  timeout tunnel {STREAM_IDLE_S_MAX:.0f}s
"""

_ACCEPT = f"""frontend clients
  bind sockpair@{Descriptor.ACCEPT} accept-proxy
  log global
  tcp-request session set-var(sess.client) src
  tcp-request session set-var(sess.name) fc_pp_authority
  tcp-request session set-var(sess.site) {_session(SessionField.SITE)}
  tcp-request session set-var(sess.preserves) {_session(SessionField.PRESERVES_SOURCE)},add(0)
  tcp-request session set-var(sess.bucket) {_session(SessionField.BUCKET)},add(0)
  tcp-request session set-var(sess.for) {_session(SessionField.FORWARDED_FOR)}
  tcp-request session set-var(sess.peer) {_session(SessionField.PRIVATE_PEER)},ipmask(32)

  # WebSockets over HTTP/2 are not offered: Chromium does not retry them after status 421.
  http-request return status 400 if {{ fc_http_major 2 }} {{ req.hdr(upgrade) -m found }}

  # A replaced process passes new requests to its successor, so that no outdated rule is used.
  unique-id-format %[fc_pp_unique_id,concat(,txn.pass)]
  http-request set-var(txn.is_passed) bool(1) if {{ stopping }}
  acl is_first_pass var(txn.pass) -m found
  acl is_passed var(txn.is_passed) -m found
  http-request set-src var(sess.client) if is_passed
  http-request allow if is_passed
"""
"""The start of the frontend, which reads the session description."""

_ADMIT = rf"""\
  http-request set-var(txn.method) method,bytes(0,32)
  http-request set-var(txn.version) req.ver
  http-request set-var(txn.path) path
  http-request set-var(txn.rule) var(sess.site),concat(,txn.path,/),{_LOOKUP}
  http-request return status 400 if METH_CONNECT || !{{ req.fhdr_cnt(host) 1 }}
  http-request return status 400 if {{ fc_http_major 2 }} !{{ url -m beg https:// / * }}
  acl is_own_host req.fhdr(host),strcmp(sess.name) 0
  acl is_own_host 'req.fhdr(host),lower,regsub("[.]?(:[0-9]*)?$",),strcmp(sess.name)' 0
  http-request return status 421 if !is_own_host || !{{ var(txn.rule) -m found }}
  http-request return status 400 if {{ req.fhdr(connection) -i -m sub forwarded }}

  # A path must select the same rule however a server normalizes it.
  http-request set-var(txn.is_odd) bool(1) if {{ path -m reg '[%;#\x5c]|/[/.]' }}
  acl is_odd var(txn.is_odd) -m found
  acl is_ambiguous path -i -m reg '#|%00|(;|%3b)[^/]*(%2f|%5c|\x5c)'
  http-request return status 400 if is_odd is_ambiguous
  http-request set-var(txn.normal) \
'path,regsub("(;|%3b)[^/]*",,gi),url_dec,regsub("[/\x5c]+",/,g)' if is_odd
  acl is_same_rule var(sess.site),concat(,txn.normal,/),{_LOOKUP},strcmp(txn.rule) 0
  acl has_dot_segment var(txn.normal) -m reg '/[.][.]?(/|$)'
  http-request return status 400 if is_odd !{{ var(txn.normal) -m found }}
  http-request return status 400 if is_odd !is_same_rule || is_odd has_dot_segment
""".replace("\\\n", "")
"""Selects a request's rule, or rejects the request."""


def _forwarded_headers(scope: str) -> str:
    return f"""\
  http-request del-header '{_REMOVED_HEADERS}' -m reg
  http-request del-header upgrade if {{ req.fhdr(upgrade) -i -m sub h2c }}
  http-request add-header x-forwarded-for %[var({scope}.client)]
  http-request add-header x-forwarded-proto https
  http-request add-header x-forwarded-port %[dst_port]
  http-request add-header x-forwarded-host %[req.fhdr(host)]
  http-request add-header forwarded 'for=%[var({scope}.for)];proto=https;host="%[req.fhdr(host)]"'
"""


_SET_SOURCE = f"""\
  # Both constant source addresses select the node's own (ip(7)). Only the first makes the socket
  # transparent, which the firewall requires, but which unprivileged tests cannot do.
.if defined({ROOT_VARIABLE})
  http-request set-src ipv4(255.255.255.255) unless {{ var(sess.preserves) -m int 1 }}
.else
  http-request set-src ipv4(0.0.0.0) unless {{ var(sess.preserves) -m int 1 }}
.endif
"""
_SET_PRIVATE_SOURCE = f"  http-request set-src var(sess.peer) if {_HAS_PRIVATE_PEER}\n"

_REPORT_TIMEOUT = f"""\
  # HAProxy does not tell why it failed to connect, but only timeouts take this long.
  http-request set-var(txn.started_ms) date(0,ms)
  acl has_failed res.fhdr(proxy-status) -m str {_proxy_status("connection_refused")}
  acl is_late date(0,ms),sub(txn.started_ms) ge {(TRIES_MAX - 0.1) * CONNECT_S_MAX * 1000:.0f}
  http-after-response set-header proxy-status {_proxy_status("connection_timeout")} \
if {{ status 503 }} has_failed is_late
"""

_USE_COMPRESSOR = """\
  use_backend compressor_h2 if is_first_pass { fc_http_major 2 }
  use_backend compressor if is_first_pass
"""
_USE_BACKEND = f"""\
  use_backend {backend_name(f"%[{_SERVICE}]")} if !is_passed
  use_backend successor_h2 if is_passed {{ fc_http_major 2 }}
  use_backend successor if is_passed
  default_backend unrouted
"""

_SET_HSTS = (
    f"  http-after-response set-header strict-transport-security %[{_HSTS}]"
    f" if {{ {_HSTS} -m beg max-age }}\n"
)

_TO_SUCCESSOR = f"""\
  http-reuse never
  retries 0
  http-request set-log-level silent
  # There is no successor once the last site is removed. The client must connect again.
  http-after-response set-status 421 if {{ status 500 503 }} !{{ var(txn.is_answered) -m found }}
  http-response set-var(txn.is_answered) bool(1)
  server successor sockpair@{Descriptor.HANDOVER} send-proxy-v2 \
proxy-v2-options authority,unique-id"""

_IS_STREAM = f"{{ res.fhdr(content-encoding) -m str {_STREAM_CODING} }}"
_COMPRESS = "\n  ".join(
    (*_COMPRESSION, f"http-response del-header content-encoding if {_IS_STREAM}")
)

_SUCCESSORS = f"""\
backend successor
{_TO_SUCCESSOR}

backend successor_h2
{_TO_SUCCESSOR} proto h2

backend compressor
  {_COMPRESS}
{_TO_SUCCESSOR}

backend compressor_h2
  {_COMPRESS}
{_TO_SUCCESSOR} proto h2

backend unrouted
  http-request return status 404

backend open_requests
  stick-table type ipv6 size {RATE_LIMITED_CLIENTS_MAX} expire 1s store conn_cur
"""


def _first_pass(services: Sequence[str]) -> str:
    """Return the frontend's rules that keep an old version from compressing streamed responses.

    HAProxy decides to compress before any rule sees the response. The request therefore passes
    twice. The second pass routes it, and marks a response of unknown length as already encoded. The
    first only compresses the other responses, and removes the mark.
    """
    if not services:
        return ""
    acls = "\n  ".join(f"acl compresses {_SERVICE} -m str {service}" for service in services)
    return f"""\
.if version_before({_FLUSHING_VERSION})
  {acls}
  acl is_second_pass fc_pp_unique_id -m end {_SECOND_PASS}
  http-request set-var(txn.pass) str({_SECOND_PASS}) if compresses !is_second_pass \
{{ req.fhdr(accept-encoding) -i -m sub gzip }} !{{ req.fhdr(upgrade) -m found }}
  http-request set-src var(sess.client) if is_first_pass
  http-request allow if is_first_pass
  http-response set-header content-encoding {_STREAM_CODING} if is_second_pass !is_passed \
!{{ res.fhdr(content-length) -m found }} !{{ res.fhdr(content-encoding) -m found }}
.endif
"""


def _backend(
    upstream: Upstream, rules: Sequence[PathRule], rotation: int, scope: str
) -> Iterator[str]:
    client = f"var({scope}.client),ipmask(32,64)"
    yield f"backend {backend_name(upstream.service)}"
    yield "balance roundrobin"
    yield "source 0.0.0.0 usesrc clientip"
    if not upstream.is_h2:
        yield f"timeout server {HTTP_IDLE_S_MAX:.0f}s"
    if (limit := upstream.rate_limit) is not None:
        yield (
            f"stick-table type ipv6 size {RATE_LIMITED_CLIENTS_MAX} expire {2 * limit.period_s}s "
            f"store gpc0_rate({limit.period_s}s)"
        )
        yield f"http-request track-sc0 {client}"
        yield (
            f"http-request return status 429 hdr retry-after {limit.period_s} "
            f"if {{ sc0_gpc0_rate ge {limit.requests} }}"
        )
        yield "http-request sc-inc-gpc0(0)"  # rejected requests do not count
    is_busy = f"{{ be_conn gt {BUSY_REQUESTS} }}"
    yield f"http-request track-sc1 {client} table open_requests if {is_busy} {{ fc_http_major 2 }}"
    yield (
        "http-request return status 429 hdr retry-after 1 "
        f"if {{ sc1_conn_cur gt {CLIENT_REQUESTS_MAX} }}"
    )
    yield from _path_rules(rules)
    yield f"http-request return {_unavailable('destination_unavailable')} if {{ nbsrv 0 }}"
    yield f"http-error {_unavailable('connection_refused')}"
    if upstream.compresses:
        yield from (f".if version_atleast({_FLUSHING_VERSION})", *_COMPRESSION, ".endif")
    backends = sorted(set(upstream.backends))
    yield from _affinity(upstream, backends, scope)
    first = rotation % len(backends) if backends else 0
    for backend in (*backends[first:], *backends[:first]):
        yield f"server {server_name(backend)} {server_arguments(upstream, backend)}"


def _path_rules(rules: Sequence[PathRule]) -> Iterator[str]:
    for length in sorted(set(map(_stripped_length, rules)) - {0}):
        condition = f"if {{ {_STRIPPED} -m int {length} }}"
        yield f"http-request add-header x-forwarded-prefix %[path,bytes(0,{length})] {condition}"
        yield rf"http-request replace-path '^.{{{length}}}/*(.*)' '/\1' {condition}"
    if any(rule.redirect_to for rule in rules):
        yield f"acl is_served {_REDIRECT} -m str -- {_NONE}"
        redirect = f"http-request redirect prefix https://%[{_REDIRECT}]"
        yield f"{redirect} code 301 if !is_served METH_GET"  # as in `PlainRequest.redirect`
        yield f"{redirect} code 308 if !is_served"


def _affinity(upstream: Upstream, backends: Sequence[ProxyBackend], scope: str) -> Iterator[str]:
    if upstream.affinity is Affinity.COOKIE:
        # Services that share a hostname need different cookies. The value is a hash of the
        # replica's address and the key, and neither reveals the service's ID.
        name = f"hivewire-{_digest(f'name {upstream.service}')[:8]}"
        yield f"cookie {name} insert indirect nocache httponly secure dynamic"
        yield f"dynamic-cookie-key {_digest(f'key {upstream.service}')}"
    elif upstream.affinity is Affinity.SOURCE and backends:
        table = bucket_table(tuple(backend.address for backend in backends))
        for index in sorted(set(table)):
            buckets = [str(bucket) for bucket, chosen in enumerate(table) if chosen == index]
            for values in batched(buckets, ACL_VALUES_MAX, strict=False):
                yield f"acl prefers_{index} var({scope}.bucket) -m int {' '.join(values)}"
            yield f"use-server {server_name(backends[index])} if prefers_{index}"


def _map_entries(site: Site) -> Iterator[tuple[str, str]]:
    key, hsts = site_key(site.hostname), _hsts_value(site.hsts)
    yield f"{key}/", f"{_NONE}|0|{_NONE}|{hsts}|0"  # a rule for `/` replaces this
    for rule in site.rules:
        fields = rule.upstream.service, _stripped_length(rule), rule.redirect_to or _NONE, hsts
        yield (
            f"{key}{rule.prefix.rstrip('/')}/",
            "|".join(map(str, (*fields, int(rule.has_private_peer)))),
        )


def _stripped_length(rule: PathRule) -> int:
    return len(rule.prefix.rstrip("/")) if rule.strips_prefix else 0


def _hsts_value(hsts: Hsts | None) -> str:
    if hsts is None:
        return _NONE
    subdomains = "; includeSubDomains" if hsts.includes_subdomains else ""
    return f"max-age={hsts.max_age_s}{subdomains}{'; preload' if hsts.is_preloaded else ''}"


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()
