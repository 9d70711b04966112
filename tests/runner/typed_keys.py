"""A mypy plugin that rejects `response.get("key")` if the TypedDict has no such key. mypy checks only `response["key"]`."""

from mypy.nodes import StrExpr
from mypy.plugin import Plugin
from mypy.plugins.default import typed_dict_get_callback
from mypy.types import TypedDictType


def _check_key(context):
    key = context.args[0][0] if context.args and context.args[0] else None
    if isinstance(context.type, TypedDictType) and isinstance(key, StrExpr) and key.value not in context.type.items:
        context.api.msg.typeddict_key_not_found(context.type, key.value, context.context)
    return typed_dict_get_callback(context)


class TypedKeys(Plugin):
    def get_method_hook(self, fullname):
        return _check_key if fullname == "typing.Mapping.get" else None


def plugin(_version):
    return TypedKeys
