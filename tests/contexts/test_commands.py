"""Commands in the log: decoding reverses encoding, and the bytes are the same in all versions."""

from typing import get_args

import msgspec
import pytest

from context_node.state.api.ancestry import Closure, EarlierSource
from context_node.state.api.usage import Payer
from context_node.state.shard.accounts import Counts, Erased, EraseUsage, RestoreUsage, UsageRow
from context_node.state.shard.audit import (
    Actor,
    AuditEvent,
    NoteCall,
    NoteSavedErasures,
    RestoreEvents,
)
from context_node.state.shard.cluster_state import (
    AdvanceEpoch,
    BackupRecord,
    MarkNode,
    NoteBackup,
    RaiseLevel,
    RegisterNode,
    SetReplication,
)
from context_node.state.shard.commands import (
    AddMembers,
    AddSources,
    AppendMessages,
    Archived,
    BeginRun,
    BeginWithdrawal,
    CloseFork,
    Command,
    Compare,
    ContextWrite,
    CopyPolicy,
    Defaults,
    DeletePolicyCommand,
    EndForkTasks,
    EndWithdrawals,
    EraseMember,
    EraseMessage,
    FailRun,
    FinishLoad,
    KeyUse,
    MergeUser,
    NewHead,
    NoteArchived,
    PatchMessageMetadata,
    PatchMetadataCommand,
    PatchOwn,
    PinMessage,
    PolicyRecord,
    PolicySpec,
    Purge,
    PutConfig,
    PutPolicyCommand,
    RebuildWindow,
    Recount,
    RemoveMembers,
    ReportUsage,
    ResetClock,
    ResetTimes,
    RestorePolicies,
    RewriteWindow,
    Rules,
    ShareContext,
    StoredMessage,
    SwitchBranch,
    Tombstone,
    UseArchive,
    WithdrawQuotes,
    WithholdMessages,
    decode_command,
    encode_command,
)
from context_node.state.shard.file_state import EndUpload, MoveFile, StoreChunk, Upload
from context_node.state.shard.ledger import Charge, NoteUsage
from context_node.state.shard.lineage import Lineage, Restored, SetLineage
from context_node.state.shard.loads import (
    BeginRestore,
    Completion,
    ContextEnd,
    EndRestore,
    LoadPart,
    LoadRows,
    RowBatch,
)
from context_node.state.shard.retention import ForgetKeys, WatchRetention
from context_node.state.shard.sharing import RecallScope
from context_node.state.window.stored_items import encode_info, info_decoder
from context_windows.formats.reading.usage import TokenUsage
from context_windows.messages.parts import CALL, TEXT, PartInfo
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage, prepare_message
from context_windows.window.items import Info
from context_windows.window.preambles import Sizes

PREPARED = PreparedMessage(
    "user", b'"role":"user"', 9, (PartInfo(TEXT, "text", 5),), b"d" * 16, "m", True, 8, True
)
RULES = Rules(1, 2, 3, 4)
KEY = KeyUse("k", b"k" * 16)
RECORD = PolicyRecord("p", 3, "last_n", b"{}", 5, 0.5, 0.25, "o200k_base", True, 6, 7, True)

GOLDEN: list[tuple[Command, str]] = [
    (
        SwitchBranch(
            "c", 1, RULES, NewHead(2, [], (StoredMessage(1, b"a", b"b"),), 5, 6), 7, 8, KEY
        ),
        "9aa86272616e63682f31a1630194010203049c0290919501c40161c4016290c0050690c0c09090909007"
        "0892a16bc4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6bc0c0",
    ),
    (
        AppendMessages(
            "c", 1, RULES, (PREPARED,), True, 2, 3, Defaults(4, 0.5, 0.25, "t", "p"), KEY
        ),
        "dc0010"
        "a8617070656e642f31a163019401020304919da475736572c40d22726f6c65223a2275736572220991"
        "9e00a47465787405a0a0c2c200c29000c0c400c400c41064646464646464646464646464646464a16dc3"
        "08c390c000c2c302039804cb3fe0000000000000cb3fd0000000000000a174a170a0a00092a16bc4106b"
        "6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b90c0c0c0c0c0",
    ),
    (
        PutConfig(
            "c",
            1,
            RULES,
            Defaults(),
            5,
            0.5,
            0.25,
            PolicySpec("last_n", b"{}"),
            "t",
            b"{}",
            (Recount(0, 1, (2,)),),
            KEY,
        ),
        (
            "dc0017a57075742f31a16301940102030498cd2000c0c0aa6f3230306b5f62617365c0a0a00005cb"
            "3fe0000000000000cb3fd000000000000094a66c6173745f6ec4027b7dc0c0a174c4027b7d919500"
            "019102909092a16bc4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6bc2c0c0c0c0c0c2a0c3c3"
        ),
    ),
    (
        PatchMetadataCommand("c", 1, RULES, b"{}", KEY),
        ("96a770617463682f31a163019401020304c4027b7d92a16bc4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b"),
    ),
    (
        PatchMessageMetadata("c", 1, RULES, 7, 2, b"{}", b'{"a":1}'),
        "99af70617463682d6d6573736167652f31a1630194010203040702c4027b7dc4077b2261223a317dc0",
    ),
    (
        ReportUsage("c", 1, RULES, -2, KEY),
        "96a775736167652f31a163019401020304fe92a16bc4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b",
    ),
    (Tombstone("c", 1, RULES), ("94ab746f6d6273746f6e652f31a163019401020304")),
    (Tombstone("c", 1, RULES, None, 5), ("96ab746f6d6273746f6e652f31a163019401020304c005")),
    (Purge("c", 1, RULES), ("98a770757267652f31a16301940102030495a0a0a0a0a772657175657374c0c2c2")),
    (
        NoteCall(1, AuditEvent(2, "a", Actor("i", "n", "p", "r"), "s", "t", "o", 3, 4, 5, 6)),
        "93a761756469742f31019b02a16195a169a16ea170a172a772657175657374a173a174a16f0304050600",
    ),
    (
        RestoreEvents(1, 2, 3, [AuditEvent(4, "a", Actor())]),
        "95af61756469742d726573746f72652f31010203919b04a16195a0a0a0a0"
        "a772657175657374a0a0a26f6bc000000000",
    ),
    (
        NoteUsage(1, Charge(2, Payer("p", "k"), TokenUsage("m", 3, 4, 5, 6, 7), 8, "summary"), "i"),
        "94a86368617267652f3101960292a170a16b96a16d030405060708a773756d6d61727901a169",
    ),
    (WatchRetention(1, "2d", True), "94ab726574656e74696f6e2f3101a23264c3"),
    (ForgetKeys(1, 2, 3, 4), "95ad666f726765742d6b6579732f3101020304"),
    (UseArchive(1, "a"), ("93a9617263686976652f3101a161")),
    (
        NoteArchived(1, (Archived("c", 2, 3, 4, 1),), (("d", 4),)),
        ("94aa61726368697665642f31019195a163020304019192a16404"),
    ),
    (
        RewriteWindow("c", 1, RULES, (PREPARED,), (1, 2), 3, 4, KEY),
        (
            "9ba9726577726974652f31a163019401020304919da475736572c40d22726f6c65223a22757365722209"
            "919e00a47465787405a0a0c2c200c29000c0c400c400c41064646464646464646464646464646464a16d"
            "c308c390c000c2920102030492a16bc4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6bc2c0"
        ),
    ),
    (
        RebuildWindow("c", 1, RULES, (StoredMessage(1, b"b", b"i"),), 2, 3, KEY),
        (
            "99a972656275696c642f31a163019401020304919501c40162c4016990c0020392a16bc4106b6b6b"
            "6b6b6b6b6b6b6b6b6b6b6b6b6bc0"
        ),
    ),
    (
        PinMessage("c", 1, RULES, 2, True, (StoredMessage(1, b"b", b"i"),)),
        ("98a570696e2f31a16301940102030402c3919501c40162c4016990c0c0"),
    ),
    (BeginRun("c", 1, RULES, (2, 3), 4, 5), "97a572756e2f31a1630194010203049202030405"),
    (
        FailRun("c", 1, RULES, 2, "e", 3),
        "97ac72756e2d6661696c65642f31a16301940102030402a16503",
    ),
    (
        FinishLoad(
            "c", 1, RULES, "n", 2, Completion(ContextEnd("c", b"r", b"p"), (), True, (3,)), 4, KEY
        ),
        "9baa6c6f61642d656e642f31a163019401020304a16e029495a163c40172c40170909090c391030492a16b"
        "c4106b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b95a0a0a0a0a77265717565737490",
    ),
    (
        PutPolicyCommand(1, RECORD),
        (
            "93ac706f6c6963792d7075742f31019fa17003a66c6173745f6ec4027b7d05cb3fe0000000000000cb3f"
            "d0000000000000aa6f3230306b5f62617365c30607c394c400c40094000000a092c0c0a0c0"
        ),
    ),
    (DeletePolicyCommand(1, "p"), ("93af706f6c6963792d64656c6574652f3101a170")),
    (
        CopyPolicy(1, RECORD, {"t": Sizes(1, 2)}),
        (
            "94ad706f6c6963792d636f70792f31019fa17003a66c6173745f6ec4027b7d05cb3fe0000000000000cb"
            "3fd0000000000000aa6f3230306b5f62617365c30607c394c400c40094000000a092c0c0a0c081a174"
            "94010200a0"
        ),
    ),
    (
        RegisterNode(1, "s", "n", "p:1", "c:1", "z", 2),
        "99af6e6f64652d72656769737465722f3101a173a16ea3703a31a3633a31a17a02a0",
    ),
    (RaiseLevel(1, 2, 3), "94ad6c6576656c2d72616973652f31010203"),
    (AdvanceEpoch(1, 2), "93af65706f63682d616476616e63652f310102"),
    (
        NoteBackup(1, BackupRecord("n", 2, 3, 4, 5, 6)),
        "93ad6261636b75702d6e6f74652f310196a16e0203040506",
    ),
    (BeginRestore(1, "b", 2), "95ae6261636b75702d626567696e2f3101a1620200"),
    (
        LoadRows(
            1,
            LoadPart(
                "n",
                2,
                [
                    RowBatch(
                        4, [b"m"], [(b"i", 5, 6, 7, b"d")], [(b"k", 8, 9, b"d", b"r")], [(1, b"w")]
                    )
                ],
            ),
            Upload("c"),
        ),
        "94a66c6f61642f310193a16e0291980491c4016d9195c40169050607c401649195c4016b0809c40164c4"
        "0172919201c40177c0909096a16380000000a0",
    ),
    (EndRestore(1, "b", 2, True), "95ac6261636b75702d656e642f3101a16202c3"),
    (RestorePolicies(1, "b", [], True), "95b16261636b75702d706f6c69636965732f3101a16290c3"),
    (StoreChunk(1, b"u", "c", b"d", 2, 3, b"x"), "98a76368756e6b2f3101c40175a163c401640203c40178"),
    (EndUpload(1, b"u", "c"), "94ac75706c6f61642d656e642f3101c40175a163"),
    (MoveFile(1, b"d", "n"), "94ab66696c652d6d6f76652f3101c40164a16e"),
    (
        EraseMessage("c", 1, RULES, 7, 3, (StoredMessage(2, b"{}", b"i"),)),
        "9caf65726173652d6d6573736167652f31a1630194010203040703919502c4027b7dc4016990c095a0a0"
        "a0a0a772657175657374c09000c0",
    ),
    (ResetClock(1), "92ad72657365742d636c6f636b2f3101"),
    (ResetTimes("c", 1, RULES), "94ad72657365742d74696d65732f31a163019401020304"),
    (
        ShareContext("c", 1, RULES, RecallScope("t:", "k", "v")),
        "95a773686172652f31a16301940102030493a2743aa16ba176",
    ),
    (
        EraseUsage(1, Erased("p", "a", "u", 2), Actor()),
        "94ad75736167652d65726173652f310194a170a161a1750295a0a0a0a0a772657175657374",
    ),
    (
        RestoreUsage(1, [UsageRow(0, 1, "p", "u", "a", 2, "m", Counts(*range(8)))], True),
        "94af75736167652d726573746f72652f310191980001a170a175a16102a16d980001020304050607c3",
    ),
    (
        SetLineage(1, Lineage("s", Restored("a", 2), (("a",),), ("b",), 3, True, 4)),
        "93ad6c696e656167652d7365742f310187a473697465a173a8726573746f72656482aa636c75737465725f69"
        "64a161a561745f6d7302a7636f70795f6f669191a161a87265706c6163657391a162ae7265706c616365645f"
        "61745f6d7303ac69735f726573746f72696e67c3a87265766973696f6e04",
    ),
    (BeginWithdrawal(1, ()), "93b27769746864726177616c2d626567696e2f310190"),
    (WithdrawQuotes("c", 1, RULES, ("d",)), "95aa77697468647261772f31a16301940102030491a164"),
    (WithholdMessages("c", 1, RULES, 5, 6), "96aa77697468686f6c642f32a1630194010203040506"),
    (EndWithdrawals(1, (2,)), "93b07769746864726177616c2d656e642f31019102"),
    (
        CloseFork("c", 1, RULES, "u", Closure("d", "v", 2), True),
        "97ac636c6f73652d666f726b2f31a163019401020304a17583a26964a164a3756964a176a87265766973696f6e"
        "02c3",
    ),
    (AddMembers("c", 1, RULES, ("u",)), "95ad6d656d626572732d6164642f31a16301940102030491a175"),
    (
        RemoveMembers("c", 1, RULES, ("u",)),
        "95b06d656d626572732d72656d6f76652f31a16301940102030491a175",
    ),
    (
        EraseMember("c", 1, RULES, "u", Actor()),
        "96ae6d656d6265722d65726173652f31a163019401020304a17595a0a0a0a0a772657175657374",
    ),
    (
        MergeUser("c", 1, RULES, "u", "v"),
        "96ac757365722d6d657267652f31a163019401020304a175a176",
    ),
    (
        PatchOwn("c", 1, RULES, 2, "u", b"{}", 3),
        "98a56f776e2f31a16301940102030402a175c4027b7d03",
    ),
    (EndForkTasks(1, (2,)), "93b0666f726b2d7461736b732d656e642f31019102"),
    (
        AddSources("c", 1, RULES, "u", (EarlierSource("d", "t", 2),)),
        "96ae666f726b2d736f75726365732f31a163019401020304a1759183a26964a164a9666f726b65645f6174a174"
        "a373657102",
    ),
    (NoteSavedErasures(1, 2), "93b065726173757265732d73617665642f310102"),
    (Compare(1, "m"), "93a9636f6d706172652f3101a16d"),
    (MarkNode(1, 2, 3, True, False, True), "97ab6e6f64652d6d61726b2f31010203c3c2c3"),
    (SetReplication(1, 2, 3), "94b17265706c69636174696f6e2d7365742f31010203"),
]
"""One command of each type with every field set, and its bytes. Logs contain such bytes, so a
change needs a new tag."""


@pytest.mark.parametrize(
    ("command", "expected"), GOLDEN, ids=[type(command).__name__ for command, _ in GOLDEN]
)
def test_w5_the_bytes_of_a_command_never_change(command: Command, expected: str) -> None:
    # 0.1 wrote `Rules` without its last field, which means revision 1.
    assert encode_command(command).hex() == expected.replace(
        "9401020304", "950102030401", isinstance(command, ContextWrite)
    )
    assert decode_command(bytes.fromhex(expected)) == command


def test_every_type_of_command_has_golden_bytes() -> None:
    assert {type(command) for command, _ in GOLDEN} == set(get_args(Command))


def test_the_bytes_of_an_info_never_change() -> None:
    info = Info("assistant", 9, (PartInfo(CALL, "tool_call", 5, "a", "search"),), 3)
    expected = (
        "98a9617373697374616e7409919e02a9746f6f6c5f63616c6c05a161a6736561726368c2c200c29000c0"
        "c400c40003c2900000"
    )
    assert encode_info(info).hex() == expected
    assert info_decoder.decode(bytes.fromhex(expected)) == info


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc0", b"\x90", b"\x92\xa8append/9\x01", encode_command(Tombstone("c", 1, RULES))[:-1]],
)
def test_invalid_bytes_raise_a_decode_error(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_command(data)


def test_the_digest_of_a_prepared_depends_only_on_the_clients_input() -> None:
    message = NewMessage("user", [{"type": "text", "text": "hi"}], id="m")
    assert prepare_message(message, [1]).digest == prepare_message(message, [2]).digest
    changed = [
        NewMessage("user", [{"type": "text", "text": "ho"}], id="m"),
        NewMessage("assistant", [{"type": "text", "text": "hi"}], id="m"),
        NewMessage("user", [{"type": "text", "text": "hi"}], {"a": 1}, id="m"),
        NewMessage("user", [{"type": "text", "text": "hi"}], token_count=1, id="m"),
        NewMessage("user", [{"type": "text", "text": "hi"}], id="m", pinned=True),
    ]
    assert len({prepare_message(each, [1]).digest for each in [message, *changed]}) == 6


def test_a_clients_token_count_is_the_whole_cost() -> None:
    message = NewMessage("user", [{"type": "text", "text": "hi"}], token_count=7)
    assert prepare_message(message, [7]).tokens == 7
    assert prepare_message(NewMessage("user", message.parts), [7]).tokens == 11
