"""The types of the specification's keys, and the conversion of each short syntax to its long one.

A *rule* converts a node or raises InvalidValueError. Each file is converted before files are merged, so merging sees one form
only. Keys without a rule stay as they are, and so do nulls in mappings of variables, which the environment fills in later.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from formation.compose.load import values
from formation.compose.load.interpolation import closing_brace, names_variable
from formation.compose.load.model import InvalidValueError, Node, Report

_NAME = re.compile(r"[a-zA-Z0-9._-]+")
_REMOTE = re.compile(r"[a-z][a-z0-9+.-]*://|git@|github\.com/|service:")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """Where a value is."""

    report: Report
    directory: Path
    """The base of relative paths."""
    home: str
    key: str = ""
    """The dotted path of the value, for messages."""
    keeps_variables: bool = False
    """The file is not interpolated, so no rule can read a text that names a variable."""

    def convert(self, rule: Rule, node: Node, key: str = "") -> Node | None:
        """Apply a rule to the value below `key`. If it is invalid, report that and return None."""
        scope = replace(self, key=f"{self.key}.{key.partition('=')[0][:80]}".lstrip(".")) if key else self
        if node.tag == "!reset" or (self.keeps_variables and isinstance(node.value, str) and names_variable(node.value)):
            return node
        try:
            converted = rule(node, scope)
        except InvalidValueError as exc:
            names = dict.fromkeys(re.findall(r"\$\{([A-Za-z_]\w*)|\$([A-Z_][A-Z0-9_]*)", node.template or ""))
            hint = f"check the value of {', '.join(map(''.join, names))}" if names else exc.hint
            self.report.error(node.location, f"{scope.key or 'the file'} {exc.message}", hint)
            return None
        is_expanded = isinstance(converted.value, dict | list) and not isinstance(node.value, dict | list)
        return replace(self.report.spend_on(converted, has_text=False) if is_expanded else converted, tag=node.tag)


Rule = Callable[[Node, Scope], Node]


def _anything(node: Node, _: Scope) -> Node:
    return node


def _text(node: Node, _: Scope) -> Node:
    if isinstance(node.value, dict):
        raise InvalidValueError("must be text, not a mapping", hint="put a value that contains ': ' or begins with { in quotes")
    if node.value is None or isinstance(node.value, list):
        raise InvalidValueError("must be text, not " + ("empty" if node.value is None else "a list"))
    if isinstance(node.value, bool):
        return node.with_value(str(node.value).lower())
    # As in Compose, an unquoted 1.50 becomes 1.5.
    return node.with_value(str(node.value).removesuffix(".0") if isinstance(node.value, float) else str(node.value))


def _parsed(parse: Callable[[str], Any]) -> Rule:
    def rule(node: Node, _: Scope) -> Node:
        is_scalar = not isinstance(node.value, dict | list)
        return node.with_value(parse(_text(node, _).value if is_scalar else ""))

    return rule


_boolean, _integer, _number = _parsed(values.parse_boolean), _parsed(values.parse_integer), _parsed(values.parse_number)
_duration, _size = _parsed(values.parse_duration), _parsed(values.parse_size)


def _mode(node: Node, scope: Scope) -> Node:
    return node if type(node.value) is int else _parsed(values.parse_mode)(node, scope)


def _one_of(*choices: str) -> Rule:
    def rule(node: Node, _: Scope) -> Node:
        if node.value not in choices:
            raise InvalidValueError(f"must be one of {', '.join(choices)}")
        return node

    return rule


def _path(node: Node, scope: Scope) -> Node:
    text = _text(node, scope).value
    if not text:
        raise InvalidValueError("must be a path, not empty")
    expanded = scope.home + text[1:] if text == "~" or text.startswith("~/") else text
    absolute = text if values.is_windows_path(text) else _clean(posixpath.join(scope.directory, expanded))
    return replace(node, value=absolute, written=text)


def _clean(path: str) -> str:
    return re.sub("^//", "/", posixpath.normpath(path))


def _context(node: Node, scope: Scope) -> Node:
    text = _text(node, scope).value
    return node if _REMOTE.match(text) else _path(node.with_value(text or "."), scope)


def _record(fields: dict[str, Rule], *, short: str = "", required: tuple[str, ...] = ()) -> Rule:
    """A mapping with known keys. A scalar is the value of the key `short`, if there is one."""

    def rule(node: Node, scope: Scope) -> Node:
        if short and node.value is not None and not isinstance(node.value, dict | list):
            node = node.derive({short: replace(node, tag="")})
        if node.value is not None and not isinstance(node.value, dict):
            raise InvalidValueError("must be text or a mapping" if short else "must be a mapping")
        # A null command means the image's, whatever an earlier file says. Any other null changes nothing.
        resets = {key: replace(each, tag="!reset") for key, each in node.entries.items() if fields.get(key) is _command}
        given = resets | {
            key: each for key, each in node.entries.items() if each.value is not None or each.tag or key not in fields
        }
        if missing := [key for key in required if key not in given]:
            raise InvalidValueError(f"needs the key {missing[0]}")
        converted = {key: scope.convert(fields.get(key, _anything), each, key) for key, each in given.items()}
        if any(converted[key] is None for key in required):
            scope.report.raise_errors()
        return node.with_value({key: each for key, each in converted.items() if each is not None})

    return rule


def _mapping(item: Rule, *, is_list_allowed: bool = False, has_names: bool = False) -> Rule:
    """A mapping with any keys. A list of keys stands for one with empty values."""

    def rule(node: Node, scope: Scope) -> Node:
        if is_list_allowed and isinstance(node.value, list):
            node = node.with_value({each.value: each.with_value(None) for each in _texts(node, scope).elements})
        if not isinstance(node.value, dict):
            raise InvalidValueError("must be a list or a mapping" if is_list_allowed else "must be a mapping")
        for key, each in node.entries.items():
            if has_names and not _NAME.fullmatch(key):
                scope.report.error(
                    each.location, f"{scope.key}: {key[:80]!r} is not a valid name", "use letters, digits and ._-"
                )
        converted = {key: scope.convert(item, each, key) for key, each in node.entries.items()}
        return node.with_value({key: each for key, each in converted.items() if each is not None})

    return rule


def _list(item: Rule, *, is_single_allowed: bool = False) -> Rule:
    """A list. An item that converts to a list stands for its elements."""

    def rule(node: Node, scope: Scope) -> Node:
        if is_single_allowed and not isinstance(node.value, dict | list):
            node = node.derive([replace(node, tag="")])
        if not isinstance(node.value, list):
            raise InvalidValueError("must be a list", hint="begin each item with '- ' on a line of its own")
        inner = replace(scope, key=f"an item of {scope.key}")
        converted = [inner.convert(item, each) for each in node.value if each.tag != "!reset"]
        groups = [each.value if isinstance(each.value, list) else [each] for each in converted if each is not None]
        return node.with_value([each for group in groups for each in group])

    return rule


_texts, _text_or_texts = _list(_text), _list(_text, is_single_allowed=True)


def _variables(node: Node, scope: Scope) -> Node:
    """`NAME=value` items or a mapping. A name without a value becomes null."""
    if isinstance(node.value, list):
        pairs = [(each, *each.value.partition("=")) for each in _texts(node, scope).elements]
        return node.with_value(
            {name: each.with_value(value if assigns else None) for each, name, assigns, value in pairs if name}
        )
    return _mapping(_variable, is_list_allowed=True)(node, scope)


def _variable(node: Node, scope: Scope) -> Node:
    is_date = isinstance(node.value, str) and node.written
    is_long = isinstance(node.value, int | float) and abs(node.value) >= (1e6 if isinstance(node.value, float) else 2**64)
    if is_date or is_long:
        change = "adds a time and a zone to it" if is_date else "writes it with an exponent"
        message = f"{scope.key} is an unquoted {'date' if is_date else 'number'}; unlike Formation, Docker Compose {change}"
        scope.report.warn(node.location, message, "put the value that the service needs in quotes")
    return node if node.value is None else _text(node, scope)


def _labels(node: Node, scope: Scope) -> Node:
    entries = _variables(node, scope).entries
    return node.with_value({name: each.with_value(each.value or "") for name, each in entries.items()})


def _command(node: Node, scope: Scope) -> Node:
    if isinstance(node.value, list):
        return _texts(node, scope)
    text = _text(node, scope).value
    scope.report.spend(node.location, count=sum(map(text.count, " \t\n'\"\\`$")))
    words, is_cut = values.split_command(text)
    if is_cut:
        message = f"{scope.key} ends at the first of ; & | < >, as in Compose, because no shell runs it"
        scope.report.warn(node.location, message, "write it as sh -c '...'")
    return node.derive(words)


def _health_test(node: Node, scope: Scope) -> Node:
    if not isinstance(node.value, list):
        return node.derive([Node("CMD-SHELL", node.location), replace(_text(node, scope), tag="")])
    test = _texts(node, scope)
    if test.elements and test.elements[0].value not in ("NONE", "CMD", "CMD-SHELL"):
        raise InvalidValueError("must begin with CMD, CMD-SHELL or NONE")
    return test


def _extra_hosts(node: Node, scope: Scope) -> Node:
    hosts: dict[str, Node] = {}
    if isinstance(node.value, list):
        for each in _texts(node, scope).elements:
            name, separator, addresses = each.value.partition("=" if "=" in each.value else ":")
            if not name or not separator:
                raise InvalidValueError("must have items of the form NAME=ADDRESS")
            scope.report.spend(each.location, count=addresses.count(","))
            hosts.setdefault(name, each.derive([])).elements.extend(map(each.derive, addresses.split(",")))
    else:
        hosts = _mapping(_text_or_texts, is_list_allowed=True)(node, scope).entries
    bare = {name: [each.with_value(str(each.value).strip("[]")) for each in host.elements] for name, host in hosts.items()}
    return node.with_value({name: host.with_value(bare[name]) for name, host in hosts.items()})


def _published(node: Node, scope: Scope) -> Node:
    text = _text(node, scope)
    if text.value:
        values.parse_port_range(text.value)
    return text


_LONG_PORT = _record(
    {
        "target": _parsed(lambda text: values.parse_port_range(str(values.parse_integer(text)))[0]),
        "published": _published,
        "host_ip": _parsed(lambda text: text and values.parse_address(text)),
        "protocol": _parsed(str.lower),
        **dict.fromkeys(("mode", "name", "app_protocol"), _text),
    },
    required=("target",),
)


def _port(node: Node, scope: Scope) -> Node:
    if not isinstance(node.value, dict):
        return node.derive(values.parse_ports(_text(node, scope).value))
    given = {key: each for key, each in _LONG_PORT(node, scope).entries.items() if each.value != ""}
    return node.derive({"protocol": "tcp", **given})


_LONG_MOUNT = _record(
    {
        **dict.fromkeys(("type", "source", "target", "consistency"), _text),
        "read_only": _boolean,
        "bind": _record({"create_host_path": _boolean, **dict.fromkeys(("propagation", "selinux", "recursive"), _text)}),
        "volume": _record({"nocopy": _boolean, "subpath": _text, "labels": _labels}),
        "tmpfs": _record({"size": _size, "mode": _mode}),
        "image": _record({"subpath": _text}),
    },
    required=("type", "target"),
)


def _mount(node: Node, scope: Scope) -> Node:
    if isinstance(node.value, dict):
        entries = _LONG_MOUNT(node, scope).entries
    else:
        text = _text(node, scope).value
        scope.report.spend(node.location, count=text.count(","))
        mount = values.parse_mount(text)
        if mount.pop("options", None):
            scope.report.warn(node.location, f"{scope.key} has an unknown option, which has no effect")
        entries = node.derive(mount).entries
        if "source" in entries:
            entries["source"] = replace(entries["source"], template=_source_template(node.template or ""))
    if entries["type"].value == "bind":
        if "source" not in entries:
            raise InvalidValueError("needs the key source")
        entries["source"] = _path(entries["source"], scope)
    if not _text(entries["target"], scope).value:
        raise InvalidValueError("needs a target")
    entries["target"] = entries["target"].with_value(_clean(_text(entries["target"], scope).value))
    return node.derive(entries)


def _source_template(template: str) -> str | None:
    """Return the part of a mount's template before the first colon outside braces, if it names a variable."""
    position = 0
    while (found := re.compile(r"\$\$|\$\{|:").search(template, position)) and found[0] != ":":
        position = closing_brace(template, found.end()) if found[0] == "${" else found.end()
    source = template[: found.start()] if found else template
    return source if names_variable(source) else None


def _device(node: Node, scope: Scope) -> Node:
    if isinstance(node.value, dict):
        given = _record(dict.fromkeys(("source", "target", "permissions"), _text), required=("source",))(node, scope).entries
    else:
        given = dict(zip(("source", "target", "permissions"), _text(node, scope).value.split(":", 2), strict=False))
    return node.derive({"target": given["source"], "permissions": "rwm", **given})


_FILE_REFERENCE = _record(
    {**dict.fromkeys(("source", "target", "uid", "gid"), _text), "mode": _mode}, short="source", required=("source",)
)


def _file_reference(directory: str) -> Rule:
    def rule(node: Node, scope: Scope) -> Node:
        entries = _FILE_REFERENCE(node, scope).entries
        target = entries["target"] if "target" in entries and entries["target"].value else entries["source"]
        return node.derive(entries | {"target": target.with_value(_clean(posixpath.join(directory, str(target.value))))})

    return rule


def _ulimit(node: Node, scope: Scope) -> Node:
    if isinstance(node.value, dict):
        return _record({"soft": _integer, "hard": _integer}, required=("soft", "hard"))(node, scope)
    return node.derive(dict.fromkeys(("soft", "hard"), _integer(node, scope).value))


def _dependency(node: Node, scope: Scope) -> Node:
    condition = _one_of("service_started", "service_healthy", "service_completed_successfully")
    given = _record({"condition": condition, "required": _boolean, "restart": _boolean})(node, scope).entries
    defaults = {"condition": "service_started", "required": True} if node.value is None else {}
    return node.derive(defaults | given)


def _contexts(node: Node, scope: Scope) -> Node:
    return _mapping(_context)(_labels(node, scope), scope)


def _resource(fields: dict[str, Rule]) -> Rule:
    record = _record(
        {"name": _text, "driver": _text, "driver_opts": _labels, "labels": _labels, "external": _boolean, **fields}
    )

    def rule(node: Node, scope: Scope) -> Node:
        external = node.get("external")
        if external is not None and isinstance(external.value, dict):
            name = {"name": external.entries["name"]} if "name" in external.entries else {}
            node = node.with_value(name | node.entries | {"external": external.with_value(True)})
        return record(node, scope)

    return _mapping(rule, has_names=True)


def _all(rule: Rule, keys: str) -> dict[str, Rule]:
    return dict.fromkeys(keys.split(), rule)


_BUILD = _record(
    {
        **_all(_text, "dockerfile dockerfile_inline target network isolation"),
        **_all(_texts, "cache_from cache_to tags platforms entitlements"),
        **_all(_boolean, "no_cache pull privileged"),
        **_all(_variables, "args ssh"),
        "context": _context,
        "additional_contexts": _contexts,
        "labels": _labels,
        "extra_hosts": _extra_hosts,
        "secrets": _list(_FILE_REFERENCE),
        "shm_size": _size,
        "ulimits": _mapping(_ulimit),
    },
    short="context",
)
_RESOURCES = _record(
    {
        "cpus": _number,
        "memory": _size,
        "pids": _integer,
        "devices": _list(_record({"capabilities": _texts, "device_ids": _texts})),
    }
)
_ROLLOUT = _record(
    {
        **_all(_duration, "delay monitor"),
        "parallelism": _integer,
        "failure_action": _text,
        "max_failure_ratio": _number,
        "order": _one_of("start-first", "stop-first"),
    }
)
_DEPLOY = _record(
    {
        **_all(_text, "mode endpoint_mode"),
        **_all(_ROLLOUT, "update_config rollback_config"),
        "replicas": _integer,
        "labels": _labels,
        "resources": _record(_all(_RESOURCES, "limits reservations")),
        "restart_policy": _record({"condition": _text, "max_attempts": _integer, **_all(_duration, "delay window")}),
        "placement": _record({"constraints": _texts, "max_replicas_per_node": _integer}),
    }
)
_HEALTHCHECK = _record(
    {
        "test": _health_test,
        "disable": _boolean,
        "retries": _integer,
        **_all(_duration, "interval timeout start_period start_interval"),
    }
)
_ATTACHMENT = _record(
    {
        **_all(_texts, "aliases link_local_ips"),
        **_all(_text, "ipv4_address ipv6_address mac_address interface_name"),
        **_all(_integer, "priority gw_priority"),
        "driver_opts": _labels,
    }
)
_HOOK = {"command": _command, "environment": _variables, "privileged": _boolean, **_all(_text, "user working_dir")}
_ENV_FILE = _record({"path": _path, "required": _boolean, "format": _one_of("raw", "")}, short="path", required=("path",))

SERVICE = _record(
    {
        **_all(_text, "image container_name hostname domainname user working_dir restart pull_policy platform stop_signal"),
        **_all(_text, "network_mode ipc pid uts userns_mode cgroup cgroup_parent cpuset isolation mac_address runtime"),
        **_all(_boolean, "init privileged read_only stdin_open tty attach oom_kill_disable use_api_socket"),
        **_all(_integer, "scale cpu_count cpu_shares cpu_quota cpu_period mem_swappiness oom_score_adj pids_limit"),
        **_all(_number, "cpus cpu_percent"),
        **_all(_size, "mem_limit mem_reservation memswap_limit shm_size"),
        **_all(_texts, "cap_add cap_drop device_cgroup_rules dns_opt expose external_links group_add links profiles"),
        **_all(_texts, "security_opt volumes_from"),
        **_all(_text_or_texts, "dns dns_search tmpfs"),
        **_all(_labels, "labels annotations sysctls storage_opt"),
        **_all(_command, "command entrypoint"),
        **_all(_list(_record(_HOOK)), "post_start pre_stop"),
        "pre_start": _list(_record({**_HOOK, "image": _text, "per_replica": _boolean})),
        "build": _BUILD,
        "configs": _list(_file_reference("/")),
        "depends_on": _mapping(_dependency, is_list_allowed=True),
        "deploy": _DEPLOY,
        "devices": _list(_device),
        "env_file": _list(_ENV_FILE, is_single_allowed=True),
        "environment": _variables,
        "extends": _record({"service": _text, "file": _context}, short="service", required=("service",)),
        "extra_hosts": _extra_hosts,
        "healthcheck": _HEALTHCHECK,
        "label_file": _list(_ENV_FILE, is_single_allowed=True),
        "logging": _record({"driver": _text, "options": _labels}),
        "networks": _mapping(_ATTACHMENT, is_list_allowed=True),
        "ports": _list(_port),
        "secrets": _list(_file_reference("/run/secrets")),
        "stop_grace_period": _duration,
        "ulimits": _mapping(_ulimit),
        "volumes": _list(_mount),
    }
)
_CONTENT = {"file": _path, **_all(_text, "environment content template_driver")}
_INCLUDE = _record(
    {
        "path": _list(_context, is_single_allowed=True),
        "env_file": _list(_path, is_single_allowed=True),
        "project_directory": _path,
    },
    short="path",
    required=("path",),
)
DOCUMENT = _record(
    {
        "name": _text,
        "include": _list(_INCLUDE),
        "services": _mapping(SERVICE, has_names=True),
        "networks": _resource({**_all(_boolean, "internal attachable enable_ipv4 enable_ipv6"), "ipam": _record({})}),
        "volumes": _resource({}),
        "secrets": _resource(_CONTENT),
        "configs": _resource(_CONTENT),
    }
)
