"""What the errors of providers mean, in their own wordings and in those of frameworks."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from context_windows.refusals import TooLong, read_refusal, too_long

CLAUDE = "prompt is too long: 5000 tokens > 4000 maximum"
WINDOW = "Your input exceeds the context window of this model."
VERTEX = (
    "Unable to submit request because the input token count is 5000 but model only supports up to"
    " 4000. Reduce the input token count and try again."
)
TGI = "Input validation error: `inputs` "
GROQ = (
    "Request too large for model `m` on tokens per minute (TPM): Limit 4000, Requested 5000, please"
    " reduce your message size. Upgrade at https://console.groq.com/settings/billing"
)
BEDROCK = "An error occurred (validationException) when calling the ConverseStream operation: "
NOVA = "The model returned the following errors: Number of input tokens exceeds maximum length."
ARRAY = "array too long. Expected an array with maximum length 2048, but got one with length 2050."
EXPIRED = "You do not have permission to access the File abc123 or it may not exist."


def error(message: str, **fields: Any) -> dict[str, Any]:
    return {"error": {"message": message, **fields}}


def routed(raw: Any, code: int = 400) -> dict[str, Any]:
    return error("Provider returned error", code=code, metadata={"raw": raw})


def read(status: int, body: Any) -> Any:
    return read_refusal(status, body if isinstance(body, str) else json.dumps(body))


@pytest.mark.parametrize(
    ("status", "body", "limit", "prompt_tokens"),
    [
        (200, {"type": "error", **error(WINDOW, code="context_length_exceeded")}, None, None),
        (200, {"type": "response.failed", "response": error(WINDOW)}, None, None),
        (413, error("Request body too large for gpt-4o model. Max size: 4000 tokens."), 4000, None),
        (413, error(GROQ, code="rate_limit_exceeded"), 4000, 5000),
        (400, [error(VERTEX, code=400)], 4000, 5000),
        (422, {"error": TGI + "must have less than 4000 tokens. Given: 5000"}, 4000, 5000),
        (422, TGI + "tokens + `max_new_tokens` must be <= 4000. Given: 3900 `inputs`", 4000, 3900),
        (400, error("Range of input length should be [1, 4000]"), 4000, None),
        (400, routed(json.dumps(error(CLAUDE))), 4000, 5000),
        (200, routed(error(CLAUDE)), 4000, 5000),
        (400, "input length and `max_tokens` exceed context limit: 3500 + 900 > 4000", 4000, 3500),
        (400, error(f"{CLAUDE}. See https://host.example/billing/rate-limits"), 4000, 5000),
        (200, f"status_code: 400, model_name: m, body: {error(CLAUDE)}", 4000, 5000),
        (200, f"429 {GROQ}", 4000, 5000),
        (200, BEDROCK + "Input is too long for requested model.", None, None),
        (200, BEDROCK + NOVA, None, None),
        (
            400,
            "Input length (5000 tokens) exceeds the maximum allowed length (4000 tokens).",
            4000,
            5000,
        ),
        (400, "Requested input length 5000 exceeds maximum input length 4000", 4000, 5000),
        (
            400,
            "Input length 5000 exceeds the maximum allowed input length of 4000 tokens.",
            4000,
            5000,
        ),
        (400, "prompt token count of 5000 exceeds the limit of 4000", 4000, 5000),
        (
            400,
            "Prompt has 5,000 tokens, but the configured context size is 4,000 tokens",
            4000,
            5000,
        ),
        (
            400,
            "Prompt contains 5000 tokens, too large for model with 4000 maximum context length",
            4000,
            5000,
        ),
        (400, "Input prompt (5000 tokens) is too long and exceeds limit of 4000", None, None),
        (400, "input (5000 tokens) is larger than the max context size (4000 tokens)", 4000, 5000),
        (400, "tokens in request more than max tokens allowed", None, None),
        (400, error("Token limit exceeded"), None, None),
        (400, error(f"Invalid 'input': {ARRAY}", param="input"), None, None),
        (400, error("Too many.", code="array_above_max_length", param="messages"), None, None),
    ],
)
def test_an_error_about_tokens(status: int, body: Any, limit: Any, prompt_tokens: Any) -> None:
    reading = read(status, body)

    assert (reading.reason, reading.sizes[:2]) == ("tokens", (limit, prompt_tokens))


VLLM = "This model's maximum context length is 4000 tokens"


@pytest.mark.parametrize(
    ("message", "prompt_tokens"),
    [
        (
            f"{VLLM}. However, you requested 4500 tokens (1500 in the messages, 3000 in the "
            "completion).",
            1500,
        ),
        (
            f"{VLLM}. However, you requested 3000 output tokens and your prompt contains at "
            "least 1001 input tokens.",
            1001,
        ),
        (
            f"'max_tokens' or 'max_completion_tokens' is too large: 3000. {VLLM} and your "
            "request has 1500 input tokens.",
            1500,
        ),
        (
            f"{VLLM}. However, you requested about 4500 tokens (1500 of text input, 3000 in "
            "the output).",
            1500,
        ),
        (
            "Requested token count exceeds the model's maximum context length of 4000 tokens."
            " You requested a total of 4500 tokens: 1500 tokens from the input messages and "
            "3000 tokens for the completion.",
            1500,
        ),
        (
            TGI + "tokens + `max_new_tokens` must be <= 4000. Given: 1500 `inputs` tokens and 3000 "
            "`max_new_tokens`",
            1500,
        ),
        ("input length and `max_tokens` exceed context limit: 1500 + 3000 > 4000", 1500),
    ],
)
def test_an_error_that_states_the_ceiling_for_the_answer(message: str, prompt_tokens: int) -> None:
    assert read(400, error(message)).sizes == TooLong(4000, prompt_tokens, 3000)


@pytest.mark.parametrize(
    ("status", "message"),
    [
        (404, "No endpoints found that support image input"),
        (500, "image input is not supported - hint: you may need to provide the mmproj"),
        (500, "this model is missing data required for image input"),
        (400, "Invalid content type. image_url is only supported by certain models."),
        (400, "messages[1]: unknown variant `image_url`, expected `text`"),
        (400, "Qwen/Qwen3-8B is not a multimodal model"),
        (400, "At most 0 image(s) may be provided in one request."),
        (400, f"{BEDROCK}This model doesn't support documents."),
        (415, "Unsupported file type."),
        (
            200,
            "Error code: 404 - {'error': {'message': 'No endpoints found that support file "
            "input'}}",
        ),
    ],
)
def test_an_error_about_a_kind_of_file_that_the_model_does_not_take(
    status: int, message: str
) -> None:
    reading = read(status, message)

    assert (reading.reason, reading.is_unsupported, reading.may_be_size) == ("file", True, False)


@pytest.mark.parametrize(
    ("status", "body", "may_be_size"),
    [
        (400, error("We do not like this."), True),
        (422, error("Too much text and too many documents."), True),
        (400, error("Unable to download the file."), False),
        (400, error("Your prompt was flagged."), False),
        (200, {"finish_reason": "OTHER"}, False),
    ],
)
def test_only_an_error_without_a_clear_cause_may_be_about_the_size(
    status: int, body: Any, may_be_size: bool
) -> None:
    assert read(status, body).may_be_size is may_be_size


@pytest.mark.parametrize(
    ("reason", "status", "body"),
    [
        ("bytes", 413, error("Request exceeds the maximum size", type="request_too_large")),
        ("bytes", 413, "<html><head><title>413 Request Entity Too Large</title></head></html>"),
        ("bytes", 200, "Error code: 413"),
        ("filter", 200, {"type": "error", "code": "invalid_prompt", "message": "Invalid prompt."}),
        ("filter", 400, error("Input data may contain inappropriate content.")),
        ("filter", 403, error("Your input was flagged for violence.")),
        ("filter", 400, error("Blocked.", code="content_filter", param="prompt")),
        ("filter", 200, {"finish_reason": "refusal"}),
        ("filter", 200, {"finish_reason": "content-filter"}),
        ("filter", 200, {"code": "PROHIBITED_CONTENT", "message": None}),
        ("file", 403, error(EXPIRED)),
        (
            "file",
            200,
            {"code": "PERMISSION_DENIED", "message": f"403 PERMISSION_DENIED. {EXPIRED}"},
        ),
        ("file", 200, {"type": "response.failed", "response": error("No.", code="invalid_image")}),
        ("file", 400, error("Error while downloading https://shop.example/billing/quota.png.")),
        ("file", 200, "status_code: 400, model_name: m, body: The file was not found."),
        ("file", 400, routed("Unable to download the file.")),
        ("file", 404, error("File not found: file_011CNha8", type="not_found_error")),
        ("file", 200, error("File not found: file_011CNha8", type="not_found_error")),
        ("file", 404, error("Files [file-abc] were not found", param="input")),
        ("file", 200, f"{BEDROCK}The model returned the following errors: File not found."),
        ("file", 500, error("Failed to load image from the given address.")),
        ("filter", 400, error("{'error': 'Violated guardrail policy'}", type="None", param="None")),
        ("unknown", 400, error("Not with us.", type="None", param="None", code="400")),
        ("unknown", 200, BEDROCK + "We do not like this."),
        (
            "unknown",
            400,
            error(f"Invalid 'messages[3].content': {ARRAY}", param="messages[3].content"),
        ),
        ("unknown", 200, {"finish_reason": "OTHER"}),
        ("unknown", 400, "Client error '400 Bad Request' for url 'https://host.example/v1'"),
        ("unknown", 400, error("Bad request. See the documentation.")),
    ],
)
def test_an_error_about_a_message(reason: str, status: int, body: Any) -> None:
    assert read(status, body).reason == reason


@pytest.mark.parametrize(
    ("status", "body"),
    [
        (401, error("Incorrect API key provided.")),
        (400, error("API key not valid. Please pass a valid API key.")),
        (403, error("The caller does not have permission")),
        (403, error("This API key was flagged as leaked.")),
        (402, error("This request has too many tokens for your credits.")),
        (400, error("Your credit balance is too low. Please go to Plans & Billing.")),
        (413, error("Rate limit reached. Too many tokens.")),
        (200, "429 Too many tokens."),
        (200, error("Too many tokens.", code="rate_limit_exceeded")),
        (200, routed("The model is temporarily rate-limited upstream.", 429)),
        (200, error("Overloaded", type="overloaded_error")),
        (200, "Error code: 500 - The image service is down."),
        (200, "Deadline exceeded: context deadline exceeded"),
        (200, "The file /tmp/400 was not found in the database."),
        (200, "Error code: 400 - {'error': {'message': 'Invalid value.', 'param': 'seed'}}"),
        (400, routed(json.dumps(error("Invalid value.", param="seed")))),
        (400, error("Range of max_tokens should be [1, 8192]")),
        (400, error("max_tokens exceeds the model's context length.")),
        (422, {"error": "Input validation error: `max_new_tokens` must be <= 192"}),
        (400, error("Unknown parameter: 'moderation'.")),
        (200, {"finish_reason": "model_context_window_exceeded"}),
        (200, {"finish_reason": "MALFORMED_FUNCTION_CALL"}),
        (400, error(f"Invalid 'tools': {ARRAY}", code="array_above_max_length", param="tools")),
        (404, error("The model `gpt-image-9` does not exist.")),
        (404, error("model: claude-vision", type="not_found_error")),
        (404, error("No endpoints found for maker/image-model.")),
        (404, "The requested URL was not found on this server."),
        (500, error("No such file or directory: /models/a.gguf")),
        (503, error("Input is too long for the queue.")),
        (401, error("This token does not support image input.")),
        (403, error("This API key cannot access the file.")),
        (429, error("Images are not supported at this rate.")),
        (200, "An error occurred (throttlingException) when calling it: Too many tokens."),
        (200, "An error occurred (internalServerException) when calling it: Try again."),
    ],
)
def test_an_error_that_other_messages_would_not_mend(status: int, body: Any) -> None:
    reading = read(status, body)

    assert (reading.reason, reading.sizes) == (None, None)


@pytest.mark.parametrize(
    "error",
    [
        {"message": "Your text does not fit. Shorten it or lower max_tokens."},
        {"message": "Input is over the 10000 token cap of your plan. See billing."},
        {"message": "Payload rejected", "param": "body"},
        {"message": "This is over the per-request token quota."},
        {"message": "This model does not support documents over 10000 tokens."},
    ],
)
def test_other_words_do_not_hide_that_an_error_may_be_about_the_size(error: Any) -> None:
    assert read_refusal(400, json.dumps({"error": error})).may_be_size


def test_a_self_hosted_server_may_report_a_full_context_as_its_own_error() -> None:
    text = "the input length exceeds the context length"

    assert [read_refusal(status, text).reason for status in (500, 503)] == ["tokens", None]


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (415, {"message": "Unsupported media type: image/webp"}),
        (400, {"message": "Unsupported value: 'image_url' is not supported with this model."}),
        (400, {"message": "messages.2.content.1.image_url: Extra inputs are not permitted"}),
        (400, {"message": "unknown field `image_url`, expected `text`"}),
        (400, {"message": "This model does not support image input.", "param": "model"}),
    ],
)
def test_a_file_is_suspect_also_if_its_error_sounds_like_one_about_a_parameter(
    status: int, error: Any
) -> None:
    assert read_refusal(status, json.dumps({"error": error})).is_unsupported


def test_a_limit_on_bytes_says_nothing_about_a_models_tokens() -> None:
    assert too_long(413, "413 Request Entity Too Large") is None


NAMES = st.sampled_from(["error", "message", "response", "metadata", "raw", "code", "param"])
BODIES = st.recursive(
    st.none() | st.integers() | st.text(),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner),
    max_leaves=8,
)


@given(st.sampled_from([200, 400, 413]), BODIES)
def test_any_body_can_be_read(status: int, body: Any) -> None:
    assert 200 <= read(status, body).status < 600
