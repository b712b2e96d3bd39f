"""Writes a GGUF model of one tiny layer, with a real vocabulary and chat template.

Arguments: the vocabulary, llama.cpp's source archive, the template's file, and the file to write.
The vocabulary is a GGUF file in that archive, or the name of a model on Hugging Face.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import gguf
import numpy
from convert import add_vocabulary, save

WIDTH = 32
ANSWER = ("That", "Ġis", "Ġfine", ".")


def copy_vocabulary(writer: gguf.GGUFWriter, name: str, archive: str) -> tuple[list[str], int]:
    """Like `add_vocabulary`, for a file in llama.cpp's source archive."""
    with tarfile.open(archive) as sources, tempfile.NamedTemporaryFile() as file:
        content = sources.extractfile(next(each for each in sources if each.name.endswith(name)))
        assert content is not None
        Path(file.name).write_bytes(content.read())
        fields = gguf.GGUFReader(file.name).fields
        values = {key: fields[key].contents() for key in fields if key.startswith("tokenizer.ggml")}
    for key, value in values.items():
        writer.add_key_value(key, value, fields[key].types[0])
    return values["tokenizer.ggml.tokens"], values["tokenizer.ggml.eos_token_id"]


def main() -> None:
    vocabulary, archive, template, target = sys.argv[1:]
    writer = gguf.GGUFWriter(None, "llama")
    writer.add_block_count(1)
    writer.add_context_length(131_072)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_file_type(gguf.LlamaFileType.ALL_F32)
    writer.add_chat_template(Path(template).read_text("utf-8"))
    if vocabulary.endswith(".gguf"):
        words, end_id = copy_vocabulary(writer, vocabulary, archive)
    else:
        words, end_id = add_vocabulary(writer, vocabulary)

    # The layer adds nothing, so each token alone decides the next one. A word of the answer leads
    # to the following word, and any other token leads to the first.
    answer, axes = [*map(words.index, ANSWER)], numpy.eye(WIDTH, dtype="float32")
    embeddings = numpy.tile(axes[0], (len(words), 1))
    embeddings[answer] = axes[1 : len(answer) + 1]
    outputs = numpy.zeros_like(embeddings)
    outputs[[*answer, end_id]] = 10 * axes[: len(answer) + 1]
    writer.add_tensor("token_embd.weight", embeddings)
    writer.add_tensor("output.weight", outputs)
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        writer.add_tensor(f"{name}.weight", numpy.ones(WIDTH, "float32"))
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        writer.add_tensor(f"blk.0.{name}.weight", numpy.zeros_like(axes))
    save(writer, Path(target))


if __name__ == "__main__":
    main()
