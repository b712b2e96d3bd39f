"""The Zstandard dictionary for stored messages, which are often too short to compress on their own.

It consists of hand-written samples of typical text, and has no user data. The most frequent text
comes last, where Zstandard can refer to it with the fewest bits.

Never change a released dictionary: it is needed to decompress the messages already stored.
"""

from typing import Final

_WORDS: Final = (
    b"Traceback (most recent call last): File line import from class def self. return function"
    b" const None null true false Error: error message value result status description content"
    b" https://www. .com/ ```python\\n ```bash\\n ```json\\n \\n\\n### \\n\\n1. **\\n2. **\\n3. **"
    b":**\\n- **\\n        \\n    - because before after between through during without within"
    b" again already always another anything something everything nothing everyone different"
    b" important possible available necessary specific current following previous original"
    b" additional actually currently usually probably really instead however, However, although"
    b" example, problem question answer reason number people person company customer service"
    b" support system project product account address email phone order price payment amount total"
    b" change update create cancel request confirm provide include check review continue complete"
    b" understand explain remember suggest recommend consider assist happen start working looking"
    b" trying going getting making using first second last next other same each every both only"
    b" also just still even very much many most more than then there their they them these those"
    b" which while where when what today tomorrow yesterday morning time week month year day"
    b" name option information details about should could might must been being were was had has"
    b" does doesn't didn't isn't can't won't right good great best better well sure think know"
    b" want need make take give find keep work look like into over under out for the in the on the"
    b" of the to the from the with the at the by the and the that the this is it is there are"
    b" will be would be has been have been as well as such as based on due to so that in order to"
    b" Here is Here are Here's This is That's It's It seems There is The first Let me I'm sorry,"
    b" but I don't I can I have I need to I want to I will I'll I've I am I think I'd like to I"
    b" would like to Hello! Hi, Yes, No, Okay, Sure, Great, Unfortunately, How can I help you"
    b" What is the How do I Can you Could you please Would you like me to Do you have You can You"
    b" are You're welcome! If you have any other questions, feel free to ask. Please let me know"
    b" if you need Thanks, Thank you for your "
)

_PARTS: Final = (
    b'{"type":"file","mediaType":"image/png","url":"data:image/jpeg;base64,'
    b'{"type":"thinking","thinking":"","signature":"","cache_control":{"type":"ephemeral"}'
    b'{"type":"reasoning","summary":[],"encrypted_content":"","thoughtSignature":"'
    b'"providerOptions":{"anthropic":{"callProviderMetadata":{"openai":{"itemId":"'
    b'{"type":"tool-call","toolCallId":"call_","toolName":"","input":{"'
    b'{"type":"tool-result","output":{"type":"json","value":{"type":"dynamic-tool",'
    b'{"type":"step-start"},"state":"done"},"state":"output-available","output":'
    b'{"type":"tool_use","id":"toolu_01","tool_use_id":"toolu_01","content":"","is_error":false'
    b'"usage_metadata":{"input_tokens":,"output_tokens":,"total_tokens":"finish_reason":"stop"'
    b'"response_metadata":{"model_name":"additional_kwargs":{},"refusal":null,"annotations":[]'
    b'"format":"langchain","style":"flat","inside":{"kwargs":{"format":"bedrock"'
    b'"format":"gemini","style":"snake"},"format":"anthropic","style":"list"},'
    b'"format":"openai-responses","status":"completed","type":"message","format":"ai-sdk-model"'
    b'"metadata":{"model":"},"source":{"format":"ai-sdk","members":{"id":"msg_'
    b'"revision":,"window_version":,"id":"'
)

_MESSAGES: Final = (
    b'{"seq":1,"role":"assistant","parts":[{"type":"tool_call","tool_call_id":"call_","name":"get_'
    b'","input":{"id":""}}],"metadata":{},"source":{"format":"openai","absent":["content"]},'
    b'"token_count":1,"inserted_at":"20Z"}\0\x95\xa9assistant\x01\x91\x9b\x02\xa9tool_call'
    b'{"seq":1,"role":"tool","parts":[{"type":"tool_result","tool_call_id":"call_","output":"{\\"'
    b'id\\": \\"\\", \\"name\\": \\"\\"}"}],"metadata":{},"source":{"format":"openai","members":'
    b'{"name":""}},"token_count":1Z"}\0\x95\xa4tool\x01\x91\x9b\x03\xabtool_result'
    b"\xa0\xc3\xc2\x00\xc2\x00\x90"
    b'{"seq":1,"role":"assistant","parts":[{"type":"text","text":"Z"}\0\x95\xa9assistant'
    b'{"seq":1,"role":"user","parts":[{"type":"text","text":"I ."}],"metadata":{},"token_count":1,'
    b'"inserted_at":"2027-01-01T00:00:00.000Z"}\0\x95\xa4user\x01\x91\x9b\x00\xa4text'
    b"\x01\xa0\xa0\xc2\xc2\x00\xc2\x00\x90"
)
"""Samples of messages as the database stores them. They are part of the compression dictionary, so
that the field names that every message repeats take little space."""

DICTIONARY: Final = _WORDS + _PARTS + _MESSAGES
