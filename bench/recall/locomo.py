"""Reads conversations with questions in the shape of LoCoMo (github.com/snap-research/locomo).

    [{"conversation": {"session_1": [{"speaker": "Ann", "dia_id": "D1:1", "text": "Hi"}, …], …},
      "qa": [{"question": "Who spoke first?", "evidence": ["D1:1"], "category": 4}, …]}, …]

`speaker` and `category` may be missing. The file is JSON, or JSON Lines.
"""

import json
import re
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ADVERSARIAL = 5
"""The category of questions that the conversation does not answer."""
NO_ANSWER = "are adversarial: the conversation does not answer them"
NO_EVIDENCE = "name no evidence, or a message that does not exist"


@dataclass(frozen=True, slots=True)
class Question:
    conversation: int
    """The position of its conversation."""
    text: str
    evidence: tuple[str, ...]
    """The texts of the messages that answer it."""

    def is_answered_by(self, window: str) -> bool:
        """Whether each message of the evidence is in this text, whole."""
        words = _plain(window)
        return all(_plain(each) in words for each in self.evidence)


@dataclass(frozen=True, slots=True)
class DataSet:
    conversations: list[list[str]]
    """The texts of each. They count as the user's and the assistant's by turns."""
    questions: list[Question]
    left_out: Counter[str]
    """The number of other questions, by the reason."""
    sessions: list[list[int]] = field(default_factory=list)
    """For each conversation, the number of messages in each of its sessions."""


def read(
    path: Path, conversations_max: int | None = None, *, key_sentences: bool = False
) -> DataSet:
    """With `key_sentences`, the evidence is only one sentence of each message.

    Raises SystemExit if the file is missing, has another shape, or has no usable question."""
    data = DataSet([], [], Counter())
    try:
        text = path.read_text("utf-8")
        is_array = text.lstrip().startswith("[")
        lines = [line for line in text.split("\n") if line.strip()]
        records = json.loads(text) if is_array else [json.loads(line) for line in lines]
        for record in records[:conversations_max]:
            _add(data, record, key_sentences)
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise SystemExit(f"{path} cannot be read: {error!r}\n\n{__doc__}") from error
    if not data.questions:
        raise SystemExit(f"{path} has no question with evidence.\n\n{__doc__}")
    return data


def _plain(text: str) -> str:
    """A recalled block indents its quotes, and escapes tags."""
    return " ".join(text.replace("&lt;", "<").split())


def _add(data: DataSet, record: dict[str, Any], key_sentences: bool) -> None:
    sessions = {
        int(match[1]): record["conversation"][name]
        for name in record["conversation"]
        if (match := re.fullmatch(r"session_(\d+)", name))
    }
    messages = [message for number in sorted(sessions) for message in sessions[number]]
    texts = {str(message["dia_id"]): _text(message) for message in messages}
    for each in record["qa"]:
        # Some entries have several ids: "D8:6; D9:17".
        ids = re.findall(r"[^\s;,]+", " ".join(map(str, each.get("evidence", ()))))
        if each.get("category") == ADVERSARIAL:
            data.left_out[NO_ANSWER] += 1
        elif not ids or not texts.keys() >= set(ids):
            data.left_out[NO_EVIDENCE] += 1
        else:
            evidence = tuple(texts[name] for name in ids)
            if key_sentences:
                about = f"{each['question']} {each.get('answer', '')}"
                evidence = tuple(_key_sentence(text, about) for text in evidence)
            data.questions.append(Question(len(data.conversations), each["question"], evidence))
    data.sessions.append([len(sessions[number]) for number in sorted(sessions)])
    data.conversations.append([_text(message) for message in messages])


def _key_sentence(text: str, about: str) -> str:
    """The sentence with most letters in words of `about`, without its speaker; else the longest."""
    wanted = set(re.findall(r"\w+", about.lower()))

    def worth(sentence: str) -> tuple[int, int]:
        return sum(map(len, wanted & set(re.findall(r"\w+", sentence.lower())))), len(sentence)

    return max(re.split(r"(?<=[.!?])\s+", re.sub(r"^\w+: ", "", text)), key=worth)


def _text(message: dict[str, Any]) -> str:
    speaker = f"{message['speaker']}: " if message.get("speaker") else ""
    image = f" [image: {message['blip_caption']}]" if message.get("blip_caption") else ""
    return f"{speaker}{message['text']}{image}".strip()
