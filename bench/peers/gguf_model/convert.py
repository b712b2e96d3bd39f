"""Downloads a model and writes it as a GGUF file. Arguments: the model's name on Hugging Face, and
the file. Runs in its own process with the packages of requirements.lock.

llama.cpp's own converter needs PyTorch. This one knows only two models, both under Apache 2.0:
SmolLM2-135M-Instruct (270 MB), and granite-4.0-350m (700 MB), which is Llama with four scales.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import numpy
from huggingface_hub import hf_hub_download


def tensors(file: Path) -> Iterator[tuple[str, Any]]:
    """The weights of a safetensors file in bfloat16, as float32."""
    content = file.read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    for name, entry in json.loads(content[8:start]).items():
        if name != "__metadata__":
            first, end = entry["data_offsets"]
            halves = numpy.frombuffer(content, numpy.uint16, (end - first) // 2, start + first)
            weights = (halves.astype(numpy.uint32) << 16).view("float32").reshape(entry["shape"])
            yield from as_in_llama(name, weights)


def as_in_llama(name: str, weights: Any) -> Iterator[tuple[str, Any]]:
    """Granite has other names for the feed-forward weights, and two of them in one."""
    if "shared_mlp.input_linear" in name:
        for part, half in zip(("gate", "up"), numpy.split(weights, 2), strict=True):
            yield name.replace("shared_mlp.input_linear", f"mlp.{part}_proj"), half
    else:
        yield name.replace("shared_mlp.output_linear", "mlp.down_proj"), weights


def read_json(model: str, name: str) -> Any:
    return json.loads(Path(hf_hub_download(model, f"{name}.json")).read_text("utf-8"))


def add_vocabulary(writer: gguf.GGUFWriter, model: str) -> tuple[list[str], int]:
    """Add the model's tokenizer. Returns its tokens, and the id of the one that ends an answer."""
    config, tokenizer = read_json(model, "config"), read_json(model, "tokenizer")
    ids = tokenizer["model"]["vocab"]
    kinds = gguf.TokenType
    added = {
        token["content"]: kinds.CONTROL if token["special"] else kinds.USER_DEFINED
        for token in tokenizer["added_tokens"]
    }
    words, merges = sorted(ids, key=ids.get), tokenizer["model"]["merges"]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("dbrx" if "granite" in model else "smollm")
    writer.add_token_list(words)
    writer.add_token_types([added.get(word, kinds.NORMAL) for word in words])
    writer.add_token_merges([each if isinstance(each, str) else " ".join(each) for each in merges])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)
    return words, config["eos_token_id"]


def save(writer: gguf.GGUFWriter, target: Path) -> None:
    writer.write_header_to_file(target.with_suffix(".part"))
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    target.with_suffix(".part").rename(target)


def main() -> None:
    model, target = sys.argv[1], Path(sys.argv[2])
    is_granite = "granite" in model
    config, settings = read_json(model, "config"), read_json(model, "tokenizer_config")
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    writer = gguf.GGUFWriter(None, "granite" if is_granite else "llama")
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads["q_proj"])
    writer.add_head_count_kv(heads["k_proj"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    if is_granite:
        writer.add_attention_scale(config["attention_multiplier"])
        writer.add_embedding_scale(config["embedding_multiplier"])
        writer.add_residual_scale(config["residual_multiplier"])
        writer.add_logit_scale(config["logits_scaling"])

    add_vocabulary(writer, model)
    writer.add_chat_template(
        settings.get("chat_template")
        or Path(hf_hub_download(model, "chat_template.jinja")).read_text("utf-8")
    )

    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for name, weights in tensors(Path(hf_hub_download(model, "model.safetensors"))):
        if count := heads.get(name.split(".")[-2]):  # llama.cpp rotates neighbouring dimensions.
            halves = weights.reshape(count, 2, -1, weights.shape[1])
            weights = halves.swapaxes(1, 2).reshape(weights.shape)
        stored = weights if weights.ndim == 1 else weights.astype("float16")
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight",)), stored)
    save(writer, target)


if __name__ == "__main__":
    main()
