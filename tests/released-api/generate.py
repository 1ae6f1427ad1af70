"""Generate the compile-only test of a release's public Rust API.

usage: python generate.py JSON_DIRECTORY

JSON_DIRECTORY is `target/doc` of a checkout of the release, after

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="-Zunstable-options --output-format json --document-hidden-items" \
        cargo doc --workspace --lib --no-deps
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

CRATES = ["dunlin", *(f"dunlin_{name}" for name in ("comm", "math", "models", "pipeline", "rng", "spot", "text"))]
#: Implementations of these traits are part of the API.
TRAITS = {
    "Clone",
    "Copy",
    "Debug",
    "Default",
    "Display",
    "Eq",
    "Error",
    "FromStr",
    "Hash",
    "Ord",
    "Send",
    "Serialize",
    "Sync",
}
#: Public paths of third-party items that are defined in private modules.
PUBLIC_NAMES = {"bytemuck::pod::Pod": "bytemuck::Pod", "twox_hash::xxhash3_64::Hasher": "twox_hash::XxHash3_64"}


class UnnameableError(Exception):
    """A signature mentions a type that has no public path."""


class Crate:
    """The rustdoc JSON of one crate, and a printer for the types in it."""

    def __init__(self, name: str, directory: Path, public_paths: dict[str, str]) -> None:
        document = json.loads((directory / f"{name}.json").read_text())
        self.name = name
        self.index: Json = document["index"]
        self.paths: Json = document["paths"]
        self.public_paths = public_paths
        self.self_type = "Self"
        self.exports = sorted(self.walk(self.item(document["root"]), name), key=lambda export: export[0])
        for path, item in sorted(self.exports, key=lambda export: export[0].count("::")):
            if item and str(item["id"]) in self.paths:
                public_paths.setdefault("::".join(self.paths[str(item["id"])]["path"]), path)

    def item(self, item_id: int) -> Json:
        """Return an item, or an empty dict if another crate defines it."""
        item: Json = self.index.get(str(item_id), {})
        return item

    def walk(self, module: Json, prefix: str) -> Iterator[tuple[str, Json]]:
        """Yield every public path below a module, with its item."""
        for item in map(self.item, module["inner"]["module"]["items"]):
            name = item["name"]
            if use := item["inner"].get("use"):
                name, item = use["name"], self.item(use["id"])
                if use["is_glob"]:
                    yield from self.walk(item, prefix)
                    continue
            yield f"{prefix}::{name}", item
            if "module" in item.get("inner", {}):
                yield from self.walk(item, f"{prefix}::{name}")

    def path(self, path: Json) -> str:
        """Format a path with its generic arguments."""
        parts = self.paths.get(str(path["id"]), {}).get("path")
        if parts is None or (parts[0] in CRATES and "::".join(parts) not in self.public_paths):
            raise UnnameableError
        if parts[0] in CRATES:
            name = self.public_paths["::".join(parts)]
        elif parts[0] in ("core", "alloc", "std"):
            name = "::".join(["std", *parts[1 : 3 if parts[2] in ("atomic", "mpsc") else 2], parts[-1]])
        else:
            name = "::".join(parts).replace("serde_core", "serde")
        name = PUBLIC_NAMES.get(name, name)
        for module in ("option", "result", "vec", "string", "boxed", "marker", "clone", "default"):
            name = name.removeprefix(f"std::{module}::")
        return name + self.arguments(path["args"])

    def arguments(self, arguments: Json | None) -> str:
        """Format generic arguments."""
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return self.call(call["inputs"], call["output"])
        parts = [
            argument.get("lifetime")
            or (self.type(argument["type"]) if "type" in argument else argument["const"]["expr"])
            for argument in arguments["angle_bracketed"]["args"]
        ]
        for constraint in arguments["angle_bracketed"]["constraints"]:
            parts.append(f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}")
        return f"<{', '.join(parts)}>" if parts else ""

    def call(self, inputs: list[Json], output: Json | None) -> str:
        """Format the parameter and return types of a function type."""
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def bounds(self, bounds: list[Json]) -> str:
        """Format trait and lifetime bounds."""
        parts = []
        for bound in bounds:
            if trait := bound.get("trait_bound"):
                binder = ", ".join(parameter["name"] for parameter in trait["generic_params"])
                prefix = (f"for<{binder}> " if binder else "") + ("?" if trait["modifier"] == "maybe" else "")
                parts.append(prefix + self.path(trait["trait"]))
            elif "outlives" in bound:
                parts.append(bound["outlives"])
        return " + ".join(parts)

    def type(self, node: Json) -> str:
        """Format a type."""
        ((kind, inner),) = node.items()
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return str({"Self": self.self_type, "never": "!"}.get(inner, inner))
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                target = self.type(inner["type"])
                needs_parentheses = target.startswith(("dyn ", "impl ")) and "+" in target
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{f'({target})' if needs_parentheses else target}"
            case "dyn_trait":
                parts = [self.path(trait["trait"]) for trait in inner["traits"]]
                return "dyn " + " + ".join(filter(None, [*parts, inner["lifetime"]]))
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "function_pointer":
                return "fn" + self.call([node for _, node in inner["sig"]["inputs"]], inner["sig"]["output"])
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.arguments(inner['args'])}"
        raise UnnameableError

    def generics(self, *lists: Json) -> tuple[str, str]:
        """Return the merged parameter list and the where clause."""
        parameters, predicates = [], []
        for generics in lists:
            for parameter in generics["params"]:
                name, kind = parameter["name"], parameter["kind"]
                if "const" in kind:
                    parameters.append(f"const {name}: {self.type(kind['const']['type'])}")
                elif not kind.get("type", {}).get("is_synthetic"):
                    bounds = self.bounds(kind.get("type", {}).get("bounds", []))
                    parameters.append(f"{name}: {bounds}" if bounds else name)
            for predicate in generics["where_predicates"]:
                if bound := predicate.get("bound_predicate"):
                    predicates.append(f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}")
        parameters.sort(key=lambda parameter: not parameter.startswith("'"))
        where = f" where {', '.join(predicates)}" if predicates else ""
        return (f"<{', '.join(parameters)}>" if parameters else ""), where

    def check_call(self, callee: str, function: Json, *outer: Json) -> str:
        """Return a function that calls `callee` with the released signature."""
        parameters, where = self.generics(*outer, function["generics"])
        types = [self.type(node) for _, node in function["sig"]["inputs"]]
        names = [chr(ord("a") + position) for position in range(len(types))]
        explicit = parameter_names(function["generics"], lifetimes=False)
        output = self.type(function["sig"]["output"] or {"tuple": []})
        call = f"{callee}{'::' + explicit if explicit else ''}({', '.join(names)})"
        inputs = ", ".join(f"{name}: {type_}" for name, type_ in zip(names, types, strict=True))
        expected = "_" if "impl " in output or output == "!" else output
        return f"fn f{parameters}({inputs}){where} {{ let _: {expected} = {call}; }}"

    def pattern(self, path: str, kind: Json | str) -> tuple[str, str]:
        """Return a pattern that binds all public fields, and statements that check their types."""
        if isinstance(kind, str):
            return path, ""
        ((shape, inner),) = kind.items()
        ids = inner if shape == "tuple" else inner["fields"]
        fields = [self.item(field) for field in ids if field is not None]
        bindings = [f"{field['name']}: f{position}" for position, field in enumerate(fields)]
        if None in ids or (shape != "tuple" and inner["has_stripped_fields"]):
            bindings.append("..")
        checks = ""
        for position, field in enumerate(fields):
            try:
                checks += f" let _: {self.type(field['inner']['struct_field'])} = f{position};"
            except UnnameableError:
                continue
        return f"{path} {{ {', '.join(bindings)} }}", checks

    def check_type(self, path: str, kind: str, inner: Json) -> Iterator[str]:
        """Yield the checks of a struct or enum: its fields or variants, its traits and its methods."""
        parameters, where = self.generics(inner["generics"])
        self.self_type = path + parameter_names(inner["generics"], lifetimes=True)
        if kind == "struct":
            arms = [self.pattern(path, inner["kind"])]
        else:
            variants = map(self.item, inner["variants"])
            arms = [self.pattern(f"{path}::{each['name']}", each["inner"]["variant"]["kind"]) for each in variants]
        body = " ".join(f"{pattern} => {{{checks} }}" for pattern, checks in arms)
        yield f"fn f{parameters}(x: {self.self_type}){where} {{ match x {{ {body} }} }}"
        impls = [self.item(impl)["inner"]["impl"] for impl in inner["impls"]]
        traits = [
            impl["trait"] for impl in impls if impl["trait"] and not impl["is_negative"] and not impl["blanket_impl"]
        ]
        names = sorted({self.path(trait) for trait in traits if trait["path"].split("::")[-1] in TRAITS})
        if names and not parameters:
            yield f"fn f<T: {' + '.join(names)}>() {{ f::<{path}>() }}"
        for impl in (impl for impl in impls if not impl["trait"]):
            self.self_type = self.type(impl["for"])
            for member in map(self.item, impl["items"]):
                yield from self.check_value(f"<{self.self_type}>::{member['name']}", member, impl["generics"])

    def check_value(self, path: str, item: Json, *outer: Json) -> Iterator[str]:
        """Yield the check of a function, constant or static."""
        ((kind, inner),) = item["inner"].items()
        try:
            if kind == "function":
                yield self.check_call(path, inner, *outer)
            else:
                yield f"fn f{self.generics(*outer)[0]}() {{ let _: &{self.type(inner['type'])} = &{path}; }}"
        except UnnameableError:
            yield f"fn f() {{ let _ = {path}; }}"

    def check_trait(self, path: str, trait: Json) -> Iterator[str]:
        """Yield an implementation of the required items and, if there are others, one of all items."""
        self.self_type = "Self"
        required: list[str] = []
        provided: list[str] = []
        for member in map(self.item, trait["items"]):
            name, ((kind, inner),) = member["name"], member["inner"].items()
            if kind == "assoc_type":
                required.append(f"type {name} = Base::{name};")
            elif kind == "assoc_const":
                (provided if inner["value"] else required).append(
                    f"const {name}: {self.type(inner['type'])} = Base::{name};"
                )
            else:
                parameters, where = self.generics(inner["generics"])
                signature = inner["sig"]
                inputs = ", ".join(
                    f"{'self' if name == 'self' else '_'}: {self.type(node)}" for name, node in signature["inputs"]
                )
                output = f" -> {self.type(signature['output'])}" if signature["output"] else ""
                method = f"fn {name}{parameters}({inputs}){output}{where} {{ panic!() }}"
                (provided if inner["has_body"] else required).append(method)
        name = path + parameter_names(trait["generics"], lifetimes=True)
        parameters = ", ".join(filter(None, [self.generics(trait["generics"])[0][1:-1], f"Base: {name}"]))
        for members in [required, required + provided][: 1 + bool(provided)]:
            header = f"struct S<T>(T); impl<{parameters}> {name} for S<Base> where Self: {self.bounds(trait['bounds'])}"
            yield "\n    ".join([f"{header} {{", *members]) + "\n}"

    def source(self) -> str:
        """Return the test's Rust source."""
        lines = [f"//! The public API of `{self.name}`. Written by generate.py; do not edit.", ""]
        lines += [f"use {path} as _;" for path, _ in self.exports]
        for path, item in self.exports:
            if not item or self.public_paths.get("::".join(self.paths[str(item["id"])]["path"])) != path:
                continue
            ((kind, inner),) = item["inner"].items()
            checks: Iterator[str] = iter(())
            if kind in ("struct", "enum"):
                checks = self.check_type(path, kind, inner)
            elif kind == "trait":
                checks = self.check_trait(path, inner)
            elif kind in ("function", "constant", "static"):
                checks = self.check_value(path, item)
            lines += [f"const _: () = {{ {check} }};" for check in checks]
        return "\n".join([*lines, ""])


def parameter_names(generics: Json, *, lifetimes: bool) -> str:
    """Format the named generic parameters as arguments."""
    names = [
        parameter["name"]
        for parameter in generics["params"]
        if not parameter["kind"].get("type", {}).get("is_synthetic")
        and (lifetimes or "lifetime" not in parameter["kind"])
    ]
    return f"<{', '.join(names)}>" if names else ""


def main() -> None:
    """Write one source file per crate."""
    public_paths: dict[str, str] = {}
    for crate in [Crate(name, Path(sys.argv[1]), public_paths) for name in CRATES]:
        name = crate.name.removeprefix("dunlin_").replace("dunlin", "engine")
        (Path(__file__).parent / "src" / f"{name}.rs").write_text(crate.source())


if __name__ == "__main__":
    main()
