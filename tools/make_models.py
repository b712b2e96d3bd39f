"""Generates library/context_windows/models/listed.toml: the sizes and media of hosted models.

The figures come from the table in litellm's wheel. All other facts about models are in
families.toml, which is written by hand. This prints the names in litellm's table that would get a
budget above their size; each gets a line of its own under `[hosts]`. It downloads nothing:

    pip download --no-deps litellm
    python tools/make_models.py litellm-*.whl
"""

import argparse
import json
import re
import sys
import tomllib
import zipfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from context_node.state.shard.commands import Defaults
from context_windows.models import catalog
from context_windows.models.names import read_name

TABLE = Path(catalog.__file__).parent / "listed.toml"
MEMBER = "litellm/model_prices_and_context_window_backup.json"

MAKERS = {
    *("anthropic", "cohere_chat", "dashscope", "deepseek", "gemini", "minimax", "mistral"),
    *("moonshot", "openai", "xai", "zai"),
}
"""Providers that serve their own models; others name and limit them as they like."""

OLDER = {
    **dict.fromkeys(["claude-2", "claude-instant"], (100_000, 4_096)),
    **dict.fromkeys(["claude-3-haiku", "claude-3-opus", "claude-3-sonnet"], (200_000, 4_096)),
    **dict.fromkeys(["claude-3-5-haiku", "claude-3-5-sonnet"], (200_000, 8_192)),
    **dict.fromkeys(["claude-3-7-sonnet", "claude-sonnet-4"], (200_000, 64_000)),
    **dict.fromkeys(["claude-opus-4", "claude-opus-4-1"], (200_000, 32_000)),
    **dict.fromkeys(["command", "command-light"], (4_096, 4_096)),
    **dict.fromkeys(["gemini-pro", "gemini-1.0-pro"], (30_720, 2_048)),
    "gemini-pro-vision": (12_288, 4_096),
    **dict.fromkeys(["gemini-1.5-flash", "gemini-1.5-pro", "gemini-2.0-flash"], (1_048_576, 8_192)),
    **dict.fromkeys(["gemini-3-pro", "gemini-3-pro-preview"], (1_048_576, 65_536)),
    "gpt-35-turbo": (4_096, 4_096),  # Azure's name, also for the oldest version
    "gpt-35-turbo-16k": (16_384, 4_096),
    **dict.fromkeys(["gpt-4-0125-preview", "gpt-4-vision-preview"], (128_000, 4_096)),
    "gpt-4-32k": (32_768, 4_096),
    "chatgpt-4o-latest": (128_000, 16_384),
    "grok-2-vision": (32_768, 32_768),
    **dict.fromkeys(["codestral-2405", "mistral-large-2402"], (32_000, 8_191)),
    **dict.fromkeys(["mistral-medium-2312", "mistral-small-2402"], (32_000, 8_191)),
    **dict.fromkeys(["mistral-large-2407", "mistral-large-2411"], (128_000, 128_000)),
    **dict.fromkeys(["mistral-medium-2505", "mistral-medium-2508"], (128_000, 128_000)),
    **dict.fromkeys(["magistral-medium-2506", "magistral-small-2506"], (40_000, 40_000)),
    **dict.fromkeys(["ministral-3b-2410", "ministral-8b-2410"], (128_000, 128_000)),
    "devstral-small-2505": (128_000, 128_000),
    "devstral-medium-2507": (128_000, 128_000),
    "nova-micro": (128_000, 10_000),
    **dict.fromkeys(["nova-lite", "nova-pro"], (300_000, 10_000)),
    **dict.fromkeys(["o1-mini", "o1-preview"], (128_000, 32_768)),
}
"""Sizes of hosted models that litellm no longer lists for their makers, or never did."""

LARGE_HOSTS = {
    *("azure_ai", "cerebras", "cloudflare", "deepinfra", "fireworks_ai", "groq", "nebius", "oci"),
    *("sambanova", "together_ai", "vertex_ai"),
}
"""Apps call these without litellm too, and then leave its prefix out of a model's name."""

UNSTATED_TOKENS = 4_096
"""litellm has this size for many models whose real one it lacks."""

AMPLE_TOKENS = 128_000
"""A name that several hosts use gets the smallest size only from this one on. Below it, the users
of the other hosts would lose more than a refusal costs."""

OF_OLLAMA = {"codestral", "deepseek-coder", "devstral", "mistral-small"}
"""Without a tag, these are also Ollama's names for smaller models."""

OPEN_WEIGHTS = re.compile(r"gemma|tiny-aya|aya|qwen3.*-\d+b|deepseek-v4\.1")
"""Names that stand for open weights with a chat template, although one of `MAKERS` hosts them."""

CORRECTIONS = {
    # 400,000 tokens are the request and its answer together.
    **dict.fromkeys(["gpt-5-pro", "gpt-5.1-codex"], (272_000, 128_000)),
    **dict.fromkeys(["minimax-m2.1", "minimax-m2.5"], (196_608, 8_192)),
}
"""Sizes that litellm has too large, so that providers refuse requests. A name also stands for all
that begin with it."""

MEDIA_FLAGS = {
    "image": "vision",
    "audio": "audio_input",
    "video": "video_input",
    "file": "pdf_input",
}
"""litellm's `supports_…`, by kind."""


def listed(table: dict[str, dict[str, Any]]) -> dict[str, tuple[int, int]]:
    """The tokens of a request and of an answer, by litellm's name of each chat model."""
    return {
        name: (context, int(facts.get("max_output_tokens") or context))
        for name, facts in table.items()
        if facts.get("mode") in ("chat", "responses")
        and isinstance(context := facts.get("max_input_tokens"), int)
        and context > 0
    }


def sizes(table: dict[str, dict[str, Any]]) -> dict[str, tuple[int, int]]:
    """The sizes at the makers, by name. Of two entries for one name the smaller one counts."""
    found: dict[str, tuple[int, int]] = dict(OLDER)
    for full_name, size in listed(table).items():
        name = read_name(full_name).dated
        is_open = name in OF_OLLAMA or OPEN_WEIGHTS.match(name)
        if table[full_name].get("litellm_provider") in MAKERS and not is_open:
            fits = (fixed for each, fixed in CORRECTIONS.items() if name.startswith(each))
            size = next(fits, size)
            found[name] = min(size, found.get(name, size))
    return dict(sorted(found.items()))


def price_steps(table: dict[str, dict[str, Any]]) -> dict[str, int]:
    """By name, the smallest size of a request above which its maker charges more for a token."""
    found: dict[str, int] = {}
    for full_name in listed(table):
        facts, name = table[full_name], read_name(full_name).dated
        prices = {
            1000 * int(above[1]): price
            for key, price in facts.items()
            if (above := re.fullmatch(r"input_cost_per_token_above_(\d+)k_tokens", key))
        }
        for tier in facts.get("tiered_pricing", ()):
            prices[int(tier["range"][0])] = tier.get("input_cost_per_token", 0)
        least = prices.get(0) or facts.get("input_cost_per_token") or 0
        if facts.get("litellm_provider") in MAKERS:
            for size in [size for size, price in prices.items() if size and price > least]:
                found[name] = min(size, found.get(name, size))
    return dict(sorted(found.items()))


def media(table: dict[str, dict[str, Any]]) -> dict[str, list[str]]:
    """The kinds of media by plain name, where litellm knows more than families.toml. A flag that
    litellm lacks takes nothing away, because many of its entries are incomplete."""
    unlisted = catalog.Tables(catalog.read_tables().families, defaultdict(dict))
    found: dict[str, set[str]] = {}
    for name in listed(table):
        facts = table[name]
        if facts.get("litellm_provider") in MAKERS:
            stated = facts.get("supported_modalities", ())
            kinds = found.setdefault(read_name(name).plain, set())
            kinds |= {k for k, flag in MEDIA_FLAGS.items() if facts.get(f"supports_{flag}")}
            kinds |= MEDIA_FLAGS.keys() & stated
    more = {}
    for name, kinds in sorted(found.items()):
        known = catalog.build_profile(name, unlisted).media
        if known is None or not kinds <= known:
            more[name] = sorted(kinds.union(known or ()))
    return more


def by_hosts_own_names(table: dict[str, dict[str, Any]]) -> dict[str, tuple[int, int]]:
    """The sizes at large hosts, by the names that their own APIs take. A maker's name is left out,
    because most apps that use it call the maker."""
    offers: dict[str, dict[str, tuple[int, int]]] = defaultdict(dict)
    for full_name, size in listed(table).items():
        host = table[full_name].get("litellm_provider", "")
        offers[full_name.removeprefix(f"{host}/").lower()][host] = size
    found, makers = {}, sizes(table)
    for name, by_host in offers.items():
        least = min((size for host, size in by_host.items() if host in LARGE_HOSTS), default=None)
        if least is None or least[0] == UNSTATED_TOKENS or name in makers or name in OF_OLLAMA:
            continue
        if least[0] >= AMPLE_TOKENS or least[0] == max(by_host.values())[0]:
            found[name] = least
    return found


def smaller_at_hosts(
    table: dict[str, dict[str, Any]], ours: dict[str, Any]
) -> dict[str, tuple[int, int]]:
    """The sizes of the names whose budget would be too large without a line of their own."""
    found, tables = {}, catalog.Tables(catalog.read_tables().families, ours | {"hosts": {}})
    for name, size in sorted((by_hosts_own_names(table) | listed(table)).items()):
        budget = catalog.build_profile(name, tables).window_tokens_max or Defaults().token_budget
        if budget > size[0]:
            print(f"{name}: {size[0]:,} tokens, not {budget:,}")
            found[name.lower()] = size
    return found


def lines(table: dict[str, dict[str, Any]], version: str) -> list[str]:
    made = [
        f"# Made by tools/make_models.py from litellm {version}; edit the tool, not this file.",
        "",
        "[media] # what a model reads besides text, if families.toml says less",
    ]
    made += [f'"{pattern}" = {json.dumps(kinds)}' for pattern, kinds in media(table).items()]
    made += _sizes("[tokens] # of a request, and of an answer", sizes(table))
    made += ["", "[price_steps] # above so many tokens, each token of a request costs more"]
    made += [f'"{name}" = {size}' for name, size in price_steps(table).items()]
    hosts = smaller_at_hosts(table, tomllib.loads("\n".join(made)))
    return made + _sizes("[hosts] # that offer less, by the whole name", hosts)


def _sizes(heading: str, by_name: dict[str, tuple[int, int]]) -> list[str]:
    return ["", heading, *(f'"{name}" = {list(size)}' for name, size in by_name.items())]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("wheel", type=Path)
    wheel = parser.parse_args().wheel
    with zipfile.ZipFile(wheel) as archive:
        table = json.loads(archive.read(MEMBER))
    made = lines(table, wheel.name.split("-")[1])
    TABLE.write_text("\n".join(made) + "\n")
    print(f"{len(made)} lines")
    return 0


if __name__ == "__main__":
    sys.exit(main())
