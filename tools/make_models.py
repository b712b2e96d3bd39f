"""Makes windows/context_windows/models/models.toml: what each model's requests must keep to.

Sizes and kinds of media come from the table in litellm's wheel, rules from the providers'
documentation (`RULES`) and from the chat templates of open models (`OPEN`). Prints the names in
litellm's table that would get a budget above their size; each gets a line of its own under
`[hosts]`. Does not fetch:

    pip download --no-deps litellm
    python tools/make_models.py litellm-*.whl
"""

import argparse
import json
import re
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any

from context_node.state.shard.commands import Defaults
from context_windows.models import catalog
from context_windows.models.names import read_name

TABLE = Path(catalog.__file__).parent / "models.toml"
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

NEWER = {
    "claude-*-[4-9]*": (200_000, 64_000),
    "gemini-[2-9]*": (1_048_576, 65_536),
    "gpt-[5-9]*": (128_000, 32_000),
    "grok-[2-9]*": (131_072, 32_768),
    "nova-[2-9]*": (128_000, 10_000),
    "o[3-9]*": (200_000, 100_000),
    **dict.fromkeys(["g*-image*", "g*-live*", "g*-realtime*", "g*-audio*"], (32_000, 8_000)),
    **dict.fromkeys(["g*-tts*", "g*-transcribe*"], (8_192, 2_048)),
}
"""The most that a name gets which the table lacks: no member of its family has less."""

OF_OLLAMA = {"codestral", "deepseek-coder", "devstral", "mistral-small"}
"""Without a tag, these are also Ollama's names for smaller models."""

THINKS = "reasoning-content"
LLAMA_3 = ("one-call", "calls-alone")
NEMO = ("no-system-prompt", "calls-alone", "no-text-before-calls")

# fmt: off
OPEN: dict[str, tuple[Any, ...]] = {
    # patterns: tokens without rope scaling, and rules besides "template" and those of `RULES`
    "apertus*":                                     (65_536,),
    "aya* tiny-aya*":                               (8_192, "no-tools"),
    "command-r* command-a*":                        (128_000, "calls-alone"),
    "command-a-translate*":                         (8_192, "no-tools"),
    "deepseek-llm* deepseek-moe* deepseek-math* deepseek-vl* deepseek-ocr* deepseek-coder-7b*":
                                                    (4_096, "no-tools"),
    "deepseek-coder*":                              (16_384, "no-tools"),
    "deepseek-v2* deepseek-coder-v2*":              (32_768, "no-tools"),
    "deepseek-r1*":                                 (65_536,),
    "deepseek-r1-distill* deepseek-r1-?b deepseek-r1-??b deepseek-r1-1.5b":
                                                    (32_768, "no-tools"),
    "deepseek-v3*":                                 (128_000,),
    "deepseek-v4*":                                 (1_000_000,),
    "gemma gemma-[1-9]b* gemma-1.* gemma-2 gemma-2-* codegemma*":
                                                    (8_192, "no-tools", "no-system-prompt"),
    "gemma-3 gemma-3n* gemma-3-1b* gemma-3-270m*":  (32_768, "no-tools"),
    "gemma-3-*":                                    (128_000, "no-tools"),
    "gemma-4*":                                     (128_000, THINKS),
    "gemma-4-26b* gemma-4-31b*":                    (256_000, THINKS),
    "glm-4 glm-4-*":                                (32_768, "no-tools"),
    "glm-4.[5-9]v*":                                (65_536, THINKS),
    "glm-4.*":                                      (128_000, THINKS),
    "glm-5*":                                       (200_000, THINKS),
    "gpt-oss*":                                     (131_072, THINKS, *LLAMA_3),
    "granite-3*":                                   (4_096, "no-tools"),
    "granite-4*":                                   (128_000,),
    "inkling*":                                     (262_144, THINKS),
    "kimi-k2*":                                     (128_000,),
    "kimi-k2.[5-9]* kimi-k2-thinking* kimi-k3*":    (256_000,),
    "laguna*":                                      (131_072, THINKS),
    "lfm2*":                                        (32_768, THINKS),
    "llama-7b* llama-13b* llama-30b* llama-65b* tinyllama*":
                                                    (2_048, "no-tools"),
    "llama-2 llama-2-* codellama* code-llama*":
                                                    (4_096, "no-tools"),
    "llama-3 llama-3-*":                            (8_192, "no-tools"),
    "llama-3.[1-3]*":                               (128_000, *LLAMA_3),
    "llama-4 llama-4-*":                            (128_000,),
    "minimax-m[2-9]*":                              (196_608, THINKS),
    "mistral mistral-7b* open-mistral-7b*":         (8_192, "no-tools"),
    "mistral-7b*-v0.[23]* mixtral* open-mixtral*":  (32_000, "no-tools"),
    "mistral-nemo* ministral-8b-instruct* mistral-large-123b* mistral-large-instruct*":
                                                    (128_000, *NEMO),
    "mistral-small mistral-small-2[24]b* mistral-small-instruct* codestral codestral-22b*":
                                                    (32_000, *NEMO),
    "mistral-small-3* mistral-small3*":             (128_000, *NEMO[1:]),
    "devstral devstral-*b* devstral-small-2*":      (128_000,),
    "magistral magistral-24b* magistral-small-25*": (40_000, THINKS),
    "ministral-3 ministral-3-*":                    (128_000, THINKS),
    "mistral-medium-3.5* mistral-large-[34]* mistral-small-4*":
                                                    (256_000, THINKS),
    "muse-glimmer*":                                (131_072, THINKS, "calls-alone"),
    "nemotron-3*":                                  (128_000, THINKS),
    "olmo-3*":                                      (32_768,),
    "phi phi-[12]*":                                (2_048, "no-tools"),
    "phi-3*":                                       (4_096, "no-tools"),
    "phi-3*-128k* phi-3.5* phi-4-mini*":            (128_000, "no-tools"),
    "phi-4*":                                       (16_384, "no-tools"),
    "qwen qwen-[0-9]*b*":                           (8_192, "no-tools"),
    "qwen1.5* qwen2 qwen2-*":                       (32_000, "no-tools"),
    "qwen2-math* qwen2.5-math*":                    (4_096, "no-tools"),
    "qwen2.5* qwq qwq-32b*":                        (32_000,),
    "qwen3 qwen3-[0-9]*b* qwen3-vl qwen3-vl-*b*":   (32_768,),
    "qwen3-[0-9]*b*-2507* qwen3-coder qwen3-coder-*b* qwen3-coder-next* qwen3-next*":
                                                    (256_000,),
    "qwen3.[5-9] qwen3.[5-9]-[0-9]*b*":             (256_000,),
    "falcon falcon-[0-9]*b* gpt2* gpt-j* gpt-neo* mpt-* orca-mini* pythia* vicuna*":
                                                    (2_048, "no-tools"),
    "llava* orca2* solar solar-10.7b* stablelm* wizardlm wizardlm-* yi yi-[0-9]*":
                                                    (4_096, "no-tools"),
    "smollm smollm-*":                              (2_048, "no-tools"),
    "smollm2*":                                     (8_192, "no-tools"),
    "smollm3*":                                     (65_536, "no-tools"),
}
# fmt: on
"""Open weights. The longest pattern counts."""

CORRECTIONS = {
    # 400,000 tokens are the request and its answer together.
    **dict.fromkeys(["gpt-5-pro", "gpt-5.1-codex"], (272_000, 128_000)),
    **dict.fromkeys(["minimax-m2.1", "minimax-m2.5"], (196_608, 8_192)),
}
"""Sizes that litellm has too large, so that providers refuse requests. A name also stands for all
that begin with it."""

GEMINI = ("not-openai", "system-first", "free-tool-names", "file-urls", "calls-after-user")

RULES: dict[str, dict[str, list[str]]] = {
    "the format's own rules": {
        pattern: []
        for pattern in ("gpt-[0-9]*", "chatgpt-*", "o[1-9]", "o[1-9]-*", "grok-*", "nova-*")
    },
    "platform.claude.com, preserved-thinking and mid-conversation-system-messages": {
        "claude-*": ["not-openai", "file-urls", "system-between"],
        "claude-[123]*": ["not-openai", "file-urls", "system-first", "free-thinking"],
        "claude-*-4": ["not-openai", "file-urls", "system-first", "free-thinking"],
        "claude-*-4-[0-7]": ["not-openai", "file-urls", "system-first", "free-thinking"],
        "claude-opus-4-8": ["not-openai", "file-urls", "system-between", "free-thinking"],
        "claude-mythos-preview": ["not-openai", "file-urls", "system-first", "free-thinking"],
        **{
            f"claude-{name}-5": ["not-openai", "file-urls", "system-between", "free-thinking"]
            for name in ("fable", "mythos", "opus", "sonnet")
        },
    },
    "ai.google.dev, thought-signatures": {
        "gemini-*": [*GEMINI],
        "gemini-[12]*": [*GEMINI, "unsigned-calls", "no-call-ids", "text-in-results"],
    },
    "api-docs.deepseek.com, thinking_mode; R1 refused what the later ones demand": {
        "deepseek-*": [THINKS, "reasoned-calls", "not-openai"],
        "deepseek-v3*": [THINKS, "reasoned-calls", "not-openai", "system-first"],
        "deepseek-r1*": ["not-openai"],
    },
    "platform.moonshot.ai, use-kimi-k2-thinking-model": {
        "kimi-*": [THINKS, "reasoned-calls", "not-openai", "own-ids"],
        "moonshot-*": ["not-openai"],
    },
    "mistral-common 1.13.1, validator.py": {
        pattern: [
            *("system-after-user", "user-first", "not-openai", "nine-character-ids", "no-files")
        ]
        for pattern in (
            *("mistral-*", "ministral-*", "magistral-*", "codestral*", "devstral*"),
            *("open-mi*", "pixtral-*", "voxtral-*", "mixtral*"),
        )
    },
    "hosted with the chat templates of their open weights": {
        **{
            pattern: ["unique-ids", "template", THINKS]
            for pattern in ("qwen*", "qwq*", "minimax-*")
        },
        **{pattern: ["unique-ids", "template"] for pattern in ("llama*", "gemma*")},
    },
    "the providers' lists of roles": {"glm-*": [THINKS, "not-openai"], "command-*": ["not-openai"]},
}


SEES, SEES_AND_READS = ("image",), ("image", "file")

# fmt: off
MEDIA: dict[str, tuple[str, ...]] = {
    # patterns: what all models of these names read besides text. A file is a PDF.
    "claude-[12] claude-[12].* claude-[12]-* claude-v[12]* claude-instant*": (),
    "claude-*":                                                 SEES_AND_READS,
    "gemini-*-tts* gemini-1.0-pro":                             (),
    "gemini-*":                                                 ("image", "audio", "video", "file"),
    "gpt-audio* gpt-4o*-audio* voxtral*":                       ("audio",),
    "gpt-3* gpt-4 gpt-4-32k* gpt-4-0[136]* gpt-4-1106-preview gpt-4-turbo-preview": (),
    "gpt-oss* o1-mini* o1-preview* o3-mini*":                   (),
    "gpt-[4-9]* chatgpt-* o[1-9] o[1-9]-*":                     SEES_AND_READS,
    "grok-[4-9]* grok-*vision*":                                SEES,
    "nova-micro*":                                              (),
    "nova-lite* nova-pro* nova-premier* nova-2-lite* nova-2-pro*": ("image", "video", "file"),
    "*-omni* phi-4-multimodal* gemma-3n* gemma-4-e[0-9]*":      ("image", "audio", "video"),
    "qwen*-audio*":                                             ("audio",),
    "qwen*vl* qwen3.[5-9] qwen3.[5-9]-[0-9]*b* gemma-4*":     ("image", "video"),
    "glm-[4-9]*v glm-[4-9]*v-*":                                ("image", "video"),
    "*-vision* *-vl* deepseek-ocr* llama-4* llama-3.2-[19][01]b* llava*": SEES,
    "gemma-3-1b* gemma-3-270m*":                                (),
    "gemma-3 gemma-3-*":                                        SEES,
    "mistral-large-240* mistral-large-2411* mistral-large-instruct* mistral-large-123b*": (),
    "mistral-small-240* mistral-small-22b* mistral-small-*2501* ministral-*2410*": (),
    "pixtral* mistral-medium* mistral-large* mistral-small* magistral* ministral*": SEES_AND_READS,
    "mistral mistral-7b* mistral-nemo* mixtral* open-mi* codestral*": (),
    "llama-[23]* codellama* tinyllama* gemma gemma-[12]* gemma-7b* codegemma*": (),
    "qwen qwen-[0-9]* qwen[12]* qwen3 qwen3-* qwq*":            (),
    "deepseek-r1* deepseek-v[23]* deepseek-coder* deepseek-llm*": (),
    "glm-4 glm-4-* glm-4.* kimi-k2 kimi-k2-* minimax-m[12]* command-r*": (),
    "phi phi-[1-4]* smollm* olmo-* granite-[34]* apertus* aya-expanse* tiny-aya*": (),
}
# fmt: on
"""From the makers' pages of their models. The first pattern counts."""

MEDIA_FLAGS = {
    "image": "vision",
    "audio": "audio_input",
    "video": "video_input",
    "file": "pdf_input",
}
"""litellm's `supports_…`, by kind."""

TOKENIZERS = {
    "*": "other-estimate",
    **dict.fromkeys(
        ["gpt*", "chatgpt*", "chat-latest", "o[1-9]*", "codex*", "computer-use*"], "o200k_base"
    ),
    **dict.fromkeys(["gpt-3*", "gpt-4", "gpt-4-*"], "cl100k_base"),
    "claude-*": "claude-4.7-estimate",
    **dict.fromkeys(["claude-[123]*", "claude-*-4", "claude-*-4-[0-6]"], "claude-3-estimate"),
    "deepseek-*": "deepseek",
    **dict.fromkeys(["gemini-*", "gemma-*", "learnlm-*"], "gemma3"),
    **dict.fromkeys(["mistral-*", "ministral-*", "magistral-*", "codestral-*"], "mistral"),
    **dict.fromkeys(["devstral-*", "pixtral-*", "voxtral-*", "open-mistral-nemo"], "mistral"),
    # Older vocabularies of these families need more tokens.
    **dict.fromkeys(["mistral-7b*", "codestral-22b*", "mistral-small-22b*"], "other-estimate"),
    **dict.fromkeys(["deepseek-coder*", "deepseek-llm*", "deepseek-v2*"], "other-estimate"),
    **dict.fromkeys(["deepseek-r1-distill*", "deepseek-r1-*[0-9]b"], "other-estimate"),
    **dict.fromkeys(["qwen*", "qwq*"], "qwen"),
    **dict.fromkeys(["qwen3.[5-9]*", "qwen[4-9]*"], "qwen3.5"),
}
"""Names in context_windows.tokens. The longest pattern counts."""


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
        is_open = name in OF_OLLAMA or re.match(r"gemma|tiny-aya|aya|qwen3.*-\d+b", name)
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
    """`MEDIA`, behind the names of which litellm knows more at their makers. A flag that litellm
    lacks takes nothing away: many entries are incomplete."""
    patterns = {each: sorted(kinds) for text, kinds in MEDIA.items() for each in text.split()}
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
        known = catalog.media_of(name, patterns)
        if known is None or not kinds <= known:
            more[name] = sorted(kinds.union(known or ()))
    return more | {pattern: kinds for pattern, kinds in patterns.items() if pattern not in more}


def smaller_at_hosts(
    table: dict[str, dict[str, Any]], ours: dict[str, Any]
) -> dict[str, tuple[int, int]]:
    """The sizes of the names whose budget would be too large without a line of their own."""
    found = {}
    for name, size in sorted(listed(table).items()):
        budget = catalog.find_model(name, ours).window_tokens_max or Defaults().token_budget
        if budget > size[0]:
            print(f"{name}: {size[0]:,} tokens, not {budget:,}")
            found[name.lower()] = size
    return found


def lines(table: dict[str, dict[str, Any]], version: str) -> list[str]:
    made = [
        f"# Made by tools/make_models.py from litellm {version}; edit the tool, not this file.",
        "",
        "[rules] # the longest pattern counts; acceptance.py says what the rules change",
    ]
    for source, patterns in RULES.items():
        made.append(f"# {source}")
        made += [f'"{pattern}" = {json.dumps(rules)}' for pattern, rules in patterns.items()]
    made += ["", "[tokenizers] # in context_windows.tokens; the longest pattern counts"]
    made += [f'"{pattern}" = "{name}"' for pattern, name in TOKENIZERS.items()]
    made += ["", "[open] # weights, also with the rule `template`; the longest pattern counts"]
    for patterns_text, (tokens, *rules) in OPEN.items():
        entry = f"{{ tokens = {tokens}, rules = {json.dumps(rules)} }}"
        made += [f'"{pattern}" = {entry}' for pattern in patterns_text.split()]
    made += ["", "[media] # what a model reads besides text; the first pattern counts"]
    made += [f'"{pattern}" = {json.dumps(kinds)}' for pattern, kinds in media(table).items()]
    made += _sizes("[tokens] # of a request, and of an answer", sizes(table))
    made += _sizes("[newer] # the most for other names", NEWER)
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
