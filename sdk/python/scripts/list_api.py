"""Prints the public API of the installed `weft` package, in the format of checks/compat/check-api.sh."""

import ast
import enum
import importlib
import inspect
import pkgutil
import sys
import textwrap
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Literal, Self, TypeVar, Union, Unpack, get_args, get_origin, get_type_hints, is_typeddict

GENERATED_PACKAGES = ("weft.v1", "weft.demo")
# Special methods that programs do not rely on, or that Python adds to a class depending on its version.
IGNORED_METHODS = {"__annotate_func__", "__del__", "__delattr__", "__replace__", "__repr__", "__setattr__"}
CONSTRUCTORS = ("__init__", "__new__")


def is_handwritten(module: str) -> bool:
    return module.partition(".")[0] == "weft" and not module.startswith(GENERATED_PACKAGES)


def is_sdk_class(value: object) -> bool:
    return isinstance(value, type) and is_handwritten(value.__module__)


def import_modules() -> list[ModuleType]:
    """Imports the SDK, including the imports under `if TYPE_CHECKING`, which annotations refer to."""
    package = importlib.import_module("weft")
    names = [module.name for module in pkgutil.walk_packages(package.__path__, "weft.")]
    modules = [package, *map(importlib.import_module, filter(is_handwritten, names))]
    for module in modules:
        for statement in ast.parse(inspect.getsource(module)).body:
            if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING":
                imports = compile(ast.Module(statement.body, []), module.__name__, "exec")
                exec(imports, vars(module))  # noqa: S102 - the code is the SDK's own
    return modules


def alternatives(hint: Any) -> list[Any]:
    """Splits a union or a `Literal`, so that adding an alternative only adds a line."""
    if get_origin(hint) is Union:
        return [part for argument in get_args(hint) for part in alternatives(argument)]
    if get_origin(hint) is Literal:
        return [Literal[value] for value in get_args(hint)]
    return [hint]


def instance_attributes(cls: type) -> Iterator[tuple[str, Any]]:
    """Yields the attributes that the class's own `__init__` assigns, with their types where the source states them."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor) or "__dataclass_fields__" in vars(cls):
        return
    parameters = get_type_hints(constructor)
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(constructor)))):
        match node:
            case ast.AnnAssign(target=ast.Attribute(value=ast.Name("self"), attr=name), annotation=annotation):
                yield name, eval(ast.unparse(annotation), constructor.__globals__)
            case ast.Assign(targets=[ast.Attribute(value=ast.Name("self"), attr=name)], value=value):
                yield name, parameters.get(value.id) if isinstance(value, ast.Name) else None


class Listing:
    """The facts about the exported names, and about the unexported classes that their signatures expose."""

    def __init__(self, exports: dict[str, Any]) -> None:
        self.lines: set[str] = set()
        self._exported = {value: name for name, value in reversed(exports.items()) if is_sdk_class(value)}
        self._exposed: set[type] = set()
        for name, value in exports.items():
            if is_sdk_class(value):
                self._add_class(name, value)
            elif inspect.isfunction(value):
                self._add_function(name, value, is_bound=False)
            elif get_origin(value):
                self._add_accepted(name, value)
            else:
                self._add(name, f"is a {type(value).__name__}")

    def _add(self, subject: str, fact: str) -> None:
        self.lines.add(f"{subject} | {fact}")

    def _add_accepted(self, subject: str, hint: Any) -> None:
        for part in alternatives(hint):
            self._add(subject, f"accepts {self._type_name(part)}")

    def _add_returned(self, subject: str, hint: Any) -> None:
        for part in alternatives(hint):
            if get_origin(part) is Literal:
                # Like an enum, a set of literals may grow.
                self._add(subject, f"can be {self._type_name(part)}")
                part = type(get_args(part)[0])
            self._add(subject, f"returns {self._type_name(part)}")

    def _type_name(self, hint: Any) -> str:
        """Names a type independently of the Python version, of aliases and of private module names."""
        origin = get_origin(hint)
        if origin is Literal or origin is Union:
            parts = alternatives(hint)
            return repr(get_args(hint)[0]) if len(parts) == 1 else " or ".join(sorted(map(self._type_name, parts)))
        if origin is not None:
            return self._type_name(origin) + self._type_name(list(get_args(hint)))
        if isinstance(hint, list):
            return f"[{', '.join(map(self._type_name, hint))}]"
        if hint is None or hint is type(None):
            return "None"
        if isinstance(hint, TypeVar):
            return "T"
        for special, name in ((Any, "Any"), (Self, "Self"), (..., "...")):
            if hint is special:
                return name
        if is_sdk_class(hint):
            return self._class_name(hint)
        package, *modules = hint.__module__.split(".")
        path = [package.lstrip("_"), *(module for module in modules if not module.startswith("_")), hint.__name__]
        return ".".join(path).removeprefix("builtins.").removeprefix("collections.abc.")

    def _class_name(self, cls: type) -> str:
        if cls not in self._exported and cls not in self._exposed:
            self._exposed.add(cls)
            self._add_class(cls.__name__, cls)
        return self._exported.get(cls, cls.__name__)

    def _add_function(self, subject: str, function: Callable[..., Any], *, is_bound: bool) -> None:
        self._add(subject, "is a coroutine function" if inspect.iscoroutinefunction(function) else "is a function")
        hints = get_type_hints(function)
        self._add_returned(subject, hints.get("return", Any))
        # The interpreter passes the arguments of special methods by position.
        is_special = subject.endswith("__") and not subject.endswith(CONSTRUCTORS)

        for position, parameter in enumerate(list(inspect.signature(function).parameters.values())[is_bound:]):
            name = parameter.name
            hint = hints.get(name, Any)
            if get_origin(hint) is Unpack:
                self._add_keywords(subject, get_args(hint)[0])
                continue
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                self._add_accepted(f"{subject}({'*' if parameter.kind is parameter.VAR_POSITIONAL else '**'})", hint)
                continue
            if is_special or parameter.kind is parameter.POSITIONAL_ONLY:
                name = str(position)
            if parameter.kind is not parameter.KEYWORD_ONLY:
                self._add(f"{subject}({name})", f"has position {position}")
            if parameter.default is parameter.empty:
                self._add(subject, f"requires {name}")
            self._add_accepted(f"{subject}({name})", hint)

    def _add_keywords(self, subject: str, options: Any) -> None:
        for name, hint in get_type_hints(options).items():
            self._add_accepted(f"{subject}({name})", hint)
            if name in options.__required_keys__:
                self._add(subject, f"requires {name}")

    def _add_class(self, subject: str, cls: Any) -> None:
        self._add(subject, "is a class")
        if is_typeddict(cls):
            self._add_keywords(subject, cls)
            return
        for base in cls.__mro__[1:]:
            if base in self._exported or base in (Exception, enum.Enum, int, str, tuple):
                self._add(subject, f"extends {self._type_name(base)}")
        if issubclass(cls, enum.Enum):
            for name, member in cls.__members__.items():
                self._add(f"{subject}.{name}", f"equals {member.value!r}")
            return
        if issubclass(cls, tuple):
            self._add(subject, f"unpacks as {', '.join(vars(cls)['_fields'])}")

        members: dict[str, Any] = {}
        attributes: dict[str, Any] = {}
        for base in filter(is_sdk_class, reversed(cls.__mro__)):
            members |= vars(base)
            attributes |= instance_attributes(base)
        attributes |= get_type_hints(cls)
        for name, hint in attributes.items():
            if not name.startswith("_"):
                self._add_attribute(f"{subject}.{name}", hint)
        for name, member in members.items():
            if name not in attributes and name not in IGNORED_METHODS:
                self._add_member(subject, cls, name, member)

    def _add_attribute(self, subject: str, hint: Any) -> None:
        self._add(subject, "is an attribute")
        if hint is not None:
            self._add_returned(subject, hint)

    def _add_member(self, owner: str, cls: type, name: str, member: Any) -> None:
        subject = f"{owner}.{name}"
        if name == "__subclasshook__":
            # `Protocol` adds this class method. Only the interpreter calls it, so its parameters are not listed.
            self._add(subject, "is a function")
            self._add_returned(subject, get_type_hints(member.__func__).get("return", Any))
            return
        if name.startswith("_") and not (name.endswith("__") and inspect.isfunction(member)):
            return
        if name in CONSTRUCTORS and (cls not in self._exported or self._takes_internal_type(member)):
            return
        if isinstance(member, property):
            self._add_attribute(subject, get_type_hints(member.fget).get("return"))
            if member.fset:
                self._add(subject, "is writable")
        elif isinstance(member, (staticmethod, classmethod)):
            self._add(subject, "is static")
            self._add_function(subject, member.__func__, is_bound=isinstance(member, classmethod))
        elif inspect.isfunction(member):
            self._add_function(subject, member, is_bound=True)
        else:
            self._add_attribute(subject, None)

    def _takes_internal_type(self, constructor: Callable[..., Any]) -> bool:
        """Returns whether only the SDK can call a constructor."""
        return any(is_sdk_class(hint) and hint not in self._exported for hint in get_type_hints(constructor).values())


def main() -> None:
    public = [module for module in import_modules() if "._" not in module.__name__]
    exports = {f"{module.__name__}.{name}": getattr(module, name) for module in public for name in module.__all__}
    sys.stdout.writelines(f"{line}\n" for line in sorted(Listing(exports).lines))


if __name__ == "__main__":
    main()
