"""Replaces the syntax that only Python 3.15 has. `runtime.py` supplies the rest."""

import ast
import shutil
import subprocess
from pathlib import Path

REPO = Path(__file__).parents[2]

RUNTIME = "_python315"
"""The name under which the copy has `runtime.py`. Every rewritten module imports it first."""


def copy_tree(folder: Path) -> None:
    """Replace an earlier copy in `folder` with the files that git doesn't ignore."""
    if (folder / f"{RUNTIME}.py").exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)  # refuses a folder that isn't ours
    shutil.copy2(Path(__file__).with_name("runtime.py"), folder / f"{RUNTIME}.py")

    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=REPO, text=True).split("\0"):
        source, target = REPO / name, folder / name
        if not source.is_file():  # git still lists a file whose removal isn't staged
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(source, target)
        if source.suffix == ".py":
            text = source.read_text()
            if (rewritten := rewrite(text, name)) != text:
                target.write_text(rewritten)

    project = folder / "pyproject.toml"
    project.write_text(project.read_text().replace('python = ">=3.15"', 'python = ">=3.14"'))


def rewrite(text: str, filename: str = "<text>") -> str:
    """Return a module's source for 3.14."""
    tree = ast.parse(text, filename)
    nodes = [node for node in ast.walk(tree) if _needs_315(node)]
    if not nodes:
        return text
    lazy_names = {_bound_name(alias) for node in nodes for alias in getattr(node, "names", ())}
    _Rewriter(lazy_names).visit(tree)
    start = int(ast.get_docstring(tree) is not None)
    start += sum(getattr(each, "module", None) == "__future__" for each in tree.body)
    tree.body.insert(start, ast.Import([ast.alias(RUNTIME)]))
    return ast.unparse(tree) + "\n"


def _needs_315(node: ast.AST) -> bool:
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        return bool(node.is_lazy)
    if isinstance(node, ast.DictComp):
        return node.value is None
    return isinstance(getattr(node, "elt", None), ast.Starred)


def _bound_name(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def _resolved(name: str) -> ast.expr:
    return ast.parse(f"{RUNTIME}.resolved({name})", mode="eval").body


class _Rewriter(ast.NodeTransformer):
    """Binds a placeholder for each lazy import, and resolves it wherever its name is read."""

    def __init__(self, lazy_names: set[str]) -> None:
        self._lazy_names = lazy_names

    def visit_Import(self, node: ast.Import) -> ast.stmt | list[ast.stmt]:
        if not node.is_lazy:
            return node
        return [self._defer(each, each.name, is_top_level=not each.asname) for each in node.names]

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt | list[ast.stmt]:
        if not node.is_lazy:
            return node
        module = "." * node.level + (node.module or "")
        return [self._defer(each, module, attribute=each.name) for each in node.names]

    def _defer(self, alias: ast.alias, module: str, **options: object) -> ast.stmt:
        call = f"{RUNTIME}.defer(globals(), {_bound_name(alias)!r}, {module!r}, **{options!r})"
        return ast.parse(call).body[0]

    def visit_Name(self, node: ast.Name) -> ast.expr:
        if node.id in self._lazy_names and isinstance(node.ctx, ast.Load):
            return _resolved(node.id)
        return node

    def visit_Match(self, node: ast.Match) -> list[ast.stmt]:
        """Resolve the names in patterns beforehand, since a pattern can't hold a call."""
        parts = [part for case in node.cases for part in ast.walk(case.pattern)]
        names = {part.id for part in parts if isinstance(part, ast.Name)} & self._lazy_names
        self.generic_visit(node)
        return [*(ast.Expr(_resolved(name)) for name in sorted(names)), node]

    def visit_MatchClass(self, node: ast.pattern) -> ast.pattern:
        return node

    visit_MatchValue = visit_MatchMapping = visit_MatchClass  # noqa: N815

    def visit_ListComp(self, node: ast.ListComp | ast.SetComp | ast.GeneratorExp) -> ast.expr:
        """Turn `[*each for each in lists]` into two loops."""
        self.generic_visit(node)
        if isinstance(node.elt, ast.Starred):
            node.generators.append(self._loop("_item", node.elt.value))
            node.elt = ast.Name("_item")
        return node

    visit_SetComp = visit_GeneratorExp = visit_ListComp  # noqa: N815

    def visit_DictComp(self, node: ast.DictComp) -> ast.expr:
        """Turn `{**each for each in dicts}` into two loops."""
        self.generic_visit(node)
        if node.value is None:
            items = ast.Call(ast.Attribute(node.key, "items"))
            node.generators.append(self._loop("_key, _value", items))
            node.key, node.value = ast.Name("_key"), ast.Name("_value")
        return node

    def _loop(self, target: str, iterable: ast.expr) -> ast.comprehension:
        return ast.comprehension(ast.Name(target), iterable, is_async=0)
