"""Reads the recipes in tests/ways_in/recipes, and takes their code from the manual.

A recipe uses the reader's own `instructions` and `tools`, sets a `budget`, and defines
`ask(question)`. Each file describes the recipes of one framework:

    setup = "tools = [beta_tool(each) for each in functions]"

    [store]                             # a recipe
    page = "docs/clients/frameworks.md"
    blocks = ["ContextStoreHistory("]

    [store.runs.gpt]                    # the text as it stands
    [store.runs.claude]
    replace = { "openai:gpt-5.2" = "anthropic:claude-opus-5-5" }

The classes below explain all fields.
"""

import re
import tomllib
from typing import Literal, NamedTuple

import msgspec

from support.machine.manual import ROOT, block_with

FOLDER = ROOT / "tests/ways_in/recipes"

Language = Literal["python", "ts"]

_BUDGET = re.compile(r"\b(budget(?:=|: ))\d[\d_]*")


class Variant(msgspec.Struct, forbid_unknown_fields=True):
    """One run of a recipe. Its name begins with that of its model: gpt, claude or gemini."""

    replace: dict[str, str] = {}
    """Changes of the code, such as another model. Each text must occur in it."""
    short: bool = False
    """Whether `make test` runs it too. It then has only the packages of .venv, and `plain_sdks`."""
    fails: str = ""
    """The measured faults of a recipe that does not pass yet. The test fails once it does."""


class Recipe(msgspec.Struct, forbid_unknown_fields=True):
    runs: dict[str, Variant]
    page: str = ""
    blocks: list[str] = []
    """Words of each code block of the page that belongs to the recipe."""
    files: list[str] = []
    """Source files to run, for an example app."""
    replace: dict[str, str] = {}
    """Changes of the code for all runs. They come before those of a run."""
    call: str = "ask(question)"
    """The expression that asks one question, and may be awaitable. It can use `question`, which is
    a string, and `message`, which is the same as a user's message with an id."""
    gateway: bool = False
    """Whether OpenAI's URL leads to a gateway. The gateway has the budget then, not the code."""
    packages: list[str] = []
    """For a middleware of the library, the arguments of `pip install` that its runs need, such as
    `./library[anthropic]`. The recipe must also pass in an environment that has nothing else."""
    for_comparison: bool = False
    """Whether this is the framework's own way to shorten a conversation. The table shows its
    figures, but no test runs it, and its faults are no failure."""


class Run(NamedTuple):
    """A recipe with one of its variants."""

    name: str
    """Such as `pydantic_ai/store/claude`: the file, the recipe and the variant."""
    language: Language
    """The file's `language`, by default Python."""
    setup: str
    """The file's `setup`: code that supplies the reader's own names. `python_app.py` and
    `typescript_app.mjs` say what it can use."""
    recipe: Recipe
    variant: Variant

    @property
    def framework(self) -> str:
        return self.name.partition("/")[0]

    def code(self, budget: int) -> str:
        """The recipe's text with this budget. Raises `LookupError` if the text has changed so that
        a block, a text to replace or the budget is missing."""
        recipe = self.recipe
        texts = [block_with(words, recipe.page, self.language) for words in recipe.blocks]
        texts += [(ROOT / file).read_text("utf-8") for file in recipe.files]
        code = "\n".join(texts)
        for old, new in (*recipe.replace.items(), *self.variant.replace.items()):
            if old not in code:
                raise LookupError(f"{self.name} replaces {old!r}, which is not in its code.")
            code = code.replace(old, new)
        code, found = _BUDGET.subn(rf"\g<1>{budget}", code)
        if not found and not recipe.gateway:
            raise LookupError(f"The code of {self.name} needs a budget, as in `budget=100_000`.")
        return code


def all_runs() -> dict[str, Run]:
    """By name. The runs of one framework follow each other."""
    runs = {}
    for file in sorted(FOLDER.glob("*.toml")):
        fields = tomllib.loads(file.read_text("utf-8"))
        language, setup = fields.pop("language", "python"), fields.pop("setup", "")
        for recipe_name, recipe in msgspec.convert(fields, dict[str, Recipe]).items():
            for variant_name, variant in recipe.runs.items():
                name = f"{file.stem}/{recipe_name}/{variant_name}"
                runs[name] = Run(name, language, setup, recipe, variant)
    return runs
