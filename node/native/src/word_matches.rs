//! Collects the messages that have the terms of a query, and picks the best of them.
//! `storage/databases/search_index.py` describes the formats.

use std::cmp::Reverse;
use std::collections::HashMap;

use foldhash::fast::RandomState;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::word_index::{hash_range, numbers};

/// The bits of a row id below the ordinal of its context.
const SEQ_BITS: u32 = 32;

type Bytes = PyBackedBytes;
/// The row id of a message, and its number of words.
type Message = (u64, u32);
/// A message with the positions of its terms, and the sum of their weights.
type Match = (u64, u32, Vec<u8>, f64);

struct Term {
    hashes: (u32, u32),
    count: usize,
    kept: Vec<Message>,
}

#[pyclass(module = "context_node._native")]
pub struct WordMatches {
    terms: Vec<Term>,
    kept_max: usize,
}

#[pymethods]
impl WordMatches {
    #[new]
    fn new(terms: Vec<String>, kept_max: usize) -> PyResult<Self> {
        if u8::try_from(terms.len()).is_err() {
            return Err(PyValueError::new_err("a query has at most 255 terms"));
        }
        let terms = terms.iter().map(|text| Term {
            hashes: hash_range(text),
            count: 0,
            kept: Vec::new(),
        });
        let terms = terms.collect();
        Ok(Self { terms, kept_max })
    }

    #[pyo3(signature = (rows, blocks = Vec::new(), spans = Vec::new()))]
    fn add(
        &mut self,
        rows: Vec<(u64, u32, Option<Bytes>)>,
        blocks: Vec<(u64, Bytes, Bytes, Bytes, Bytes)>,
        mut spans: Vec<(u64, u64)>,
    ) -> PyResult<Vec<u64>> {
        spans.sort_unstable();
        let is_wanted = |&(row_id, _): &Message| {
            let after = spans.partition_point(|span| span.0 <= row_id);
            after > 0 && row_id <= spans[after - 1].1
        };
        for term in &mut self.terms {
            let mut found = Vec::new();
            for (number, sizes, hashes, ends, offsets) in &blocks {
                let block = in_block(*number, sizes, ends, offsets, among(hashes, term.hashes));
                found.extend(block.ok_or_else(|| PyValueError::new_err("a block is damaged"))?);
            }
            found.retain(is_wanted);
            for (row_id, size, hashes) in &rows {
                let (start, stop) = among(hashes.as_deref().unwrap_or_default(), term.hashes);
                if start < stop {
                    found.push((*row_id, *size));
                }
            }
            found.sort_unstable_by_key(|&each| Reverse(each));
            found.dedup();
            term.count += found.len();
            found.truncate(self.kept_max - term.kept.len());
            term.kept.extend(found);
        }
        let unread = rows.iter().filter(|row| row.2.is_none());
        Ok(unread.map(|row| row.0).collect())
    }

    fn counts(&self) -> Vec<usize> {
        self.terms.iter().map(|term| term.count).collect()
    }

    fn best(
        &self,
        py: Python<'_>,
        weights: Vec<f64>,
        ordinals: Vec<u64>,
        per_context: usize,
        count: usize,
    ) -> Vec<Match> {
        py.detach(|| {
            let places: HashMap<u64, usize, RandomState> = ordinals.into_iter().zip(0..).collect();
            let mut sums: HashMap<Message, f64, RandomState> = HashMap::default();
            for (term, weight) in self.terms.iter().zip(weights) {
                for message in &term.kept {
                    *sums.entry(*message).or_default() += weight;
                }
            }
            let place = |row_id: u64| places.get(&(row_id >> SEQ_BITS)).copied();
            let mut ranked: Vec<_> = sums.into_iter().collect();
            // The bits of positive numbers are in their order.
            ranked.sort_by_cached_key(|&((row_id, _), sum)| {
                (Reverse(sum.to_bits()), place(row_id), Reverse(row_id))
            });
            let mut taken: HashMap<u64, usize, RandomState> = HashMap::default();
            let (mut best, spare): (Vec<_>, Vec<_>) = ranked.into_iter().partition(|(at, _)| {
                let taken = taken.entry(at.0 >> SEQ_BITS).or_default();
                *taken += 1;
                *taken <= per_context
            });
            best.extend(spare);
            best.truncate(count);
            self.with_terms(&best)
        })
    }
}

impl WordMatches {
    fn with_terms(&self, best: &[(Message, f64)]) -> Vec<Match> {
        let messages = best.iter().map(|(message, _)| *message);
        let places: HashMap<Message, usize, RandomState> = messages.zip(0..).collect();
        let matches = best.iter().map(|&(at, sum)| (at.0, at.1, Vec::new(), sum));
        let mut matches: Vec<Match> = matches.collect();
        for (term, position) in self.terms.iter().zip(0..) {
            for place in term.kept.iter().filter_map(|each| places.get(each)) {
                matches[*place].2.push(position);
            }
        }
        matches
    }
}

/// The positions [start, stop) of the ascending `hashes` that are in a range.
fn among(hashes: &[u8], (least, greatest): (u32, u32)) -> (usize, usize) {
    let (mut start, mut high) = (0, hashes.len() / 4);
    while start < high {
        let middle = (start + high) / 2;
        if number_at(hashes, middle) < Some(least) {
            start = middle + 1;
        } else {
            high = middle;
        }
    }
    let within = numbers(&hashes[4 * start..]).take_while(|&each| each <= greatest);
    (start, start + within.count())
}

fn number_at(data: &[u8], position: usize) -> Option<u32> {
    numbers(data.get(4 * position..)?).next()
}

/// The messages of a block that have the hashes at [start, stop). None if the block is damaged.
fn in_block(
    number: u64,
    sizes: &[u8],
    ends: &[u8],
    offsets: &[u8],
    (start, stop): (usize, usize),
) -> Option<Vec<Message>> {
    let end_before = |position: usize| match ends.get(..2 * position)? {
        [.., low, high] => Some(usize::from(u16::from_ne_bytes([*low, *high]))),
        _ => Some(0),
    };
    let first = number * (sizes.len() / 4) as u64;
    let message = |&at: &u8| Some((first + u64::from(at), number_at(sizes, at.into())?));
    let own: &[u8] = offsets.get(end_before(start)?..end_before(stop)?)?;
    own.iter().map(message).collect()
}
