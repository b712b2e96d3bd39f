//! Checks the messages of peers before raft-rs gets them.
//!
//! raft-rs trusts its input: a missing entry causes an index out of bounds, and a message of term 0
//! skips the term checks like a local one. Only authenticated peers can send messages, but a
//! defective one must not stop a replica. So this module refuses everything that no correct peer
//! sends.

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::members;
use super::protobuf_guard::{MESSAGE, refuse_groups};

/// Terms and indexes are below this, so that additions cannot overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// Parses a message. Its entries share one buffer.
pub fn parse(bytes: &[u8]) -> Result<Message, String> {
    refuse_groups(bytes, &MESSAGE)?;
    let shared = Bytes::copy_from_slice(bytes);
    Message::parse_from_carllerche_bytes(&shared).map_err(|error| error.to_string())
}

/// Refuses messages that no correct peer sends to `replica_id`.
pub fn check(message: &Message, replica_id: u64) -> Result<(), String> {
    use MessageType::*;
    if message.to != replica_id {
        return Err(format!("addressed to replica {}", message.to));
    }
    if message.from == 0 || message.from == replica_id {
        return Err(format!("sent by replica {}", message.from));
    }
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    if numbers.iter().any(|number| *number >= NUMBER_MAX) {
        return Err("a number out of range".into());
    }
    let kind = message.get_msg_type();
    match kind {
        MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum => {
            Err(format!("{kind:?} is a local message"))
        }
        MsgPropose | MsgTransferLeader => Err(format!("{kind:?} is not taken from peers")),
        MsgReadIndex => check_read(message, true),
        _ if message.term == 0 => Err(format!("{kind:?} without a term")),
        MsgReadIndexResp => check_read(message, false),
        MsgAppend => check_append(message),
        MsgSnapshot => check_snapshot(message),
        MsgAppendResponse if message.request_snapshot != 0 => {
            Err("asks for a snapshot, which no replica does".into())
        }
        _ => Ok(()),
    }
}

/// A read request has its context as its only entry, and so does the response.
fn check_read(message: &Message, question: bool) -> Result<(), String> {
    if question && message.term != 0 {
        return Err("a read index question with a term".into());
    }
    match message.get_entries() {
        [entry] if !entry.data.is_empty() => Ok(()),
        _ => Err("a read index message without its context".into()),
    }
}

fn check_append(message: &Message) -> Result<(), String> {
    let mut term = message.log_term;
    for (offset, entry) in message.get_entries().iter().enumerate() {
        if entry.index != message.index + 1 + offset as u64 {
            return Err(format!("entry {} is out of order", entry.index));
        }
        if entry.term < term || entry.term > message.term {
            return Err(format!("entry {} has term {}", entry.index, entry.term));
        }
        term = entry.term;
    }
    Ok(())
}

fn check_snapshot(message: &Message) -> Result<(), String> {
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0 || metadata.index >= NUMBER_MAX {
        return Err("a snapshot without a usable index".into());
    }
    if metadata.term == 0 || metadata.term > message.term {
        return Err(format!("a snapshot of term {}", metadata.term));
    }
    members::check(metadata.get_conf_state())?;
    if metadata.get_conf_state().get_voters().is_empty() {
        return Err("a snapshot without voters".into());
    }
    Ok(())
}
