//! The loops of the search index that run for each word of each message.
//! `storage/databases/search_index.py` describes the formats. Numbers have the machine's byte order.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyString;

/// How many bits of a word's hash follow from each of its first letters. Five tell all letters of
/// most alphabets apart.
const LETTER_BITS: [u32; 6] = [5, 5, 5, 5, 3, 3];

/// Set in the hashes of other words than those of three or more letters.
const UNORDERED: u32 = 1 << 31;

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(hash_words, module)?)?;
    module.add_function(wrap_pyfunction!(change_block, module)?)
}

/// The bits that the first `count` letters of a word decide, and the number of bits below them.
/// None if the word has no ordered hash.
fn leading_bits(word: &str, count: usize) -> Option<(u32, u32)> {
    let is_letter = |each: char| each.is_ascii_lowercase() || !each.is_ascii();
    if word.chars().nth(2).is_none() || !word.chars().all(is_letter) {
        return None;
    }
    let (mut letters, mut hash, mut left) = (word.chars(), 0, UNORDERED.ilog2());
    for bits in LETTER_BITS.into_iter().take(count) {
        left -= bits;
        hash |= (letters.next().map_or(0, u32::from) % (1 << bits)) << left;
    }
    Some((hash, left))
}

fn hash_word(word: &str) -> u32 {
    let checksum = crc32fast::hash(word.as_bytes());
    match leading_bits(word, LETTER_BITS.len()) {
        Some((hash, left)) => hash | (checksum % (1 << left)),
        None => UNORDERED | checksum,
    }
}

/// The least and the greatest hash of the words that match a term.
pub fn hash_range(term: &str) -> (u32, u32) {
    let prefix = term.strip_suffix('*');
    match prefix.and_then(|letters| leading_bits(letters, letters.chars().count())) {
        Some((hash, left)) => (hash, hash | ((1 << left) - 1)),
        None => (hash_word(term), hash_word(term)),
    }
}

#[pyfunction]
fn hash_words(words: &Bound<'_, PyAny>) -> PyResult<(usize, Vec<u8>)> {
    let mut hashes = Vec::new();
    for word in words.try_iter()? {
        let word = word?.cast_into::<PyString>()?;
        hashes.push(hash_word(word.to_str()?));
    }
    let count = hashes.len();
    hashes.sort_unstable();
    hashes.dedup();
    Ok((
        count,
        hashes.into_iter().flat_map(u32::to_ne_bytes).collect(),
    ))
}

#[pyfunction]
fn change_block(
    hashes: &[u8],
    ends: &[u8],
    offsets: &[u8],
    removed: &[u8],
    added: Vec<(u8, PyBackedBytes)>,
) -> PyResult<(Vec<u8>, Vec<u8>, Vec<u8>)> {
    let invalid = || PyValueError::new_err("the ends of the block are out of range");
    let (mut pairs, mut start) = (Vec::new(), 0);
    for (hash, end) in numbers(hashes).zip(ends.as_chunks::<2>().0) {
        let end = usize::from(u16::from_ne_bytes(*end));
        let own = offsets.get(start..end).ok_or_else(invalid)?.iter();
        pairs.extend(own.filter(|at| !removed.contains(at)).map(|&at| (hash, at)));
        start = end;
    }
    for (offset, hashes) in &added {
        pairs.extend(numbers(hashes).map(|hash| (hash, *offset)));
    }
    pairs.sort_unstable_by_key(|&(hash, _)| hash);
    let (mut hashes, mut ends, mut offsets) = (Vec::new(), Vec::new(), Vec::new());
    for word in pairs.chunk_by(|one, next| one.0 == next.0) {
        offsets.extend(word.iter().map(|&(_, offset)| offset));
        let end = u16::try_from(offsets.len()).map_err(|_| invalid())?;
        hashes.extend(word[0].0.to_ne_bytes());
        ends.extend(end.to_ne_bytes());
    }
    Ok((hashes, ends, offsets))
}

pub fn numbers(data: &[u8]) -> impl Iterator<Item = u32> + '_ {
    data.as_chunks::<4>()
        .0
        .iter()
        .map(|four| u32::from_ne_bytes([four[0], four[1], four[2], four[3]]))
}
