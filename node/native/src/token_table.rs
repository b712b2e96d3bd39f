//! Counts the tokens of texts as tiktoken does, in a tenth of its memory: it keeps each token once,
//! and cannot encode or decode.
//!
//! A text is split into pieces by the vocabulary's pattern. A piece that is a token counts as one.
//! Any other starts as single bytes, and the two neighbours that form the token of the lowest rank
//! are merged, the leftmost first, until no two form a token (byte pair encoding).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyString;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::{Anchored, Input};

/// A shorter text is counted in less time than it may take to get the GIL back.
const DETACH_BYTES_MIN: usize = 1024;

/// Counts the tokens of texts for one vocabulary.
#[pyclass(frozen, module = "context_node._native")]
pub struct TokenTable {
    ranks: Ranks,
    /// Built in full, so that no text makes it grow, backtrack or slow down.
    splitter: dense::DFA<Vec<u32>>,
    /// For each pattern, whether the last character of its match belongs to the next piece.
    looks_ahead: Vec<bool>,
}

#[pymethods]
impl TokenTable {
    #[new]
    fn new(py: Python<'_>, packed: &[u8], patterns: Vec<(String, bool)>) -> PyResult<Self> {
        py.detach(|| {
            let ranks = Ranks::unpack(packed)
                .ok_or_else(|| PyValueError::new_err("packed ranks are cut short"))?;
            let (patterns, looks_ahead): (Vec<_>, _) = patterns.into_iter().unzip();
            let splitter = dense::Builder::new()
                .configure(dense::Config::new().start_kind(StartKind::Anchored))
                .build_many(&patterns)
                .map_err(|error| PyValueError::new_err(format!("invalid pattern: {error:?}")))?;
            Ok(Self {
                ranks,
                splitter,
                looks_ahead,
            })
        })
    }

    fn count(&self, py: Python<'_>, text: &Bound<'_, PyString>) -> PyResult<usize> {
        match text.to_str() {
            Ok(text) if text.len() < DETACH_BYTES_MIN => self.count_pieces(text),
            Ok(text) => py.detach(|| self.count_pieces(text)),
            Err(_) => {
                // It has surrogates. A pair is its character, and a lone one is U+FFFD.
                let units = text.call_method1("encode", ("utf-16", "surrogatepass"))?;
                let valid = units.call_method1("decode", ("utf-16", "replace"))?;
                self.count(py, valid.cast()?)
            }
        }
    }
}

impl TokenTable {
    fn count_pieces(&self, mut text: &str) -> PyResult<usize> {
        let (mut tokens, mut merger) = (0, Merger::default());
        while !text.is_empty() {
            let piece = self
                .first_piece(text)
                .ok_or_else(|| PyValueError::new_err("the patterns leave out a character"))?;
            tokens += match self.ranks.get(piece.as_bytes()) {
                NO_RANK => merger.count(&self.ranks, piece.as_bytes()),
                _ => 1,
            };
            text = &text[piece.len()..];
        }
        Ok(tokens)
    }

    fn first_piece<'a>(&self, text: &'a str) -> Option<&'a str> {
        let input = Input::new(text).anchored(Anchored::Yes);
        let found = self.splitter.try_search_fwd(&input).ok()??;
        let mut piece = text[..found.offset()].chars();
        if self.looks_ahead[found.pattern()] {
            piece.next_back();
        }
        Some(piece.as_str()).filter(|piece| !piece.is_empty())
    }
}

/// The rank of each token: a hash table with linear probing, whose keys stay in one buffer.
struct Ranks {
    tokens: Vec<u8>,
    /// The token of a rank is `tokens[starts[rank]..starts[rank + 1]]`.
    starts: Vec<u32>,
    /// Ranks. A third of the slots is empty.
    slots: Vec<u32>,
}

const NO_RANK: u32 = u32::MAX;

impl Ranks {
    /// `tokens.tokenizers.unpack` describes the layout. None if the lengths do not add up.
    fn unpack(packed: &[u8]) -> Option<Self> {
        let (count, rest) = packed.split_first_chunk()?;
        let count = u32::from_le_bytes(*count);
        let (lengths, tokens) = rest.split_at_checked(count as usize)?;
        let mut starts = vec![0; lengths.len() + 1];
        for (rank, &length) in lengths.iter().enumerate() {
            starts[rank + 1] = starts[rank] + u32::from(length);
        }
        if starts[lengths.len()] as usize != tokens.len() {
            return None;
        }
        let mut ranks = Self {
            tokens: tokens.to_vec(),
            starts,
            slots: vec![NO_RANK; lengths.len() * 3 / 2 + 1],
        };
        for rank in 0..count {
            let slot = ranks.slot_of(ranks.token(rank));
            ranks.slots[slot] = rank;
        }
        Some(ranks)
    }

    /// The rank of a token, or `NO_RANK`.
    fn get(&self, token: &[u8]) -> u32 {
        self.slots[self.slot_of(token)]
    }

    /// The slot that has this token, or else the empty one where it belongs.
    fn slot_of(&self, token: &[u8]) -> usize {
        // No text adds a key, so the hash needs no secret seed.
        let mut slot = FixedState::default().hash_one(token) as usize % self.slots.len();
        while self.slots[slot] != NO_RANK && self.token(self.slots[slot]) != token {
            slot = (slot + 1) % self.slots.len();
        }
        slot
    }

    fn token(&self, rank: u32) -> &[u8] {
        let rank = rank as usize;
        &self.tokens[self.starts[rank] as usize..self.starts[rank + 1] as usize]
    }
}

/// Merges the bytes of a piece in O(n log n). Its buffers serve all pieces of a text. They have
/// numbers of 32 bits, because the time of a long piece is that of its cache misses.
#[derive(Default)]
struct Merger {
    /// One for each byte of the piece. Only those at which a token starts are in use.
    parts: Vec<Part>,
    /// Each possible merge as `rank << 32 | start`, also those that others have overtaken.
    merges: BinaryHeap<Reverse<u64>>,
}

struct Part {
    /// The start of the part before it; 0 for the first part.
    previous: u32,
    end: u32,
    /// The rank of the token that this part forms with the next one, or `NO_RANK`.
    merged: u32,
}

impl Merger {
    fn count(&mut self, ranks: &Ranks, piece: &[u8]) -> usize {
        let length = u32::try_from(piece.len()).expect("a piece is shorter than 4 GiB");
        self.parts.clear();
        self.parts.extend((0..length).map(|start| Part {
            previous: start.saturating_sub(1),
            end: start + 1,
            merged: NO_RANK,
        }));
        for start in 0..piece.len() {
            self.offer(ranks, piece, start);
        }
        let mut tokens = piece.len();
        while let Some(Reverse(merge)) = self.merges.pop() {
            let (rank, start) = ((merge >> 32) as u32, merge as u32 as usize);
            if self.parts[start].merged != rank {
                continue;
            }
            let next = self.parts[start].end as usize;
            let end = self.parts[next].end;
            self.parts[next].merged = NO_RANK;
            self.parts[start].end = end;
            if let Some(after) = self.parts.get_mut(end as usize) {
                after.previous = start as u32;
            }
            self.offer(ranks, piece, start);
            if start > 0 {
                self.offer(ranks, piece, self.parts[start].previous as usize);
            }
            tokens -= 1;
        }
        tokens
    }

    /// Note whether the part at `start` forms a token with the next one.
    fn offer(&mut self, ranks: &Ranks, piece: &[u8], start: usize) {
        let next = self.parts.get(self.parts[start].end as usize);
        let rank = next.map_or(NO_RANK, |next| ranks.get(&piece[start..next.end as usize]));
        self.parts[start].merged = rank;
        if rank != NO_RANK {
            self.merges
                .push(Reverse(u64::from(rank) << 32 | start as u64));
        }
    }
}
