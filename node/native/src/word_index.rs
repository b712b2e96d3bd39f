//! The two loops of the search index that run for each word of each message.
//! `storage/state/search_index.py` describes the formats. Numbers have the machine's byte order.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyString;

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(hash_words, module)?)?;
    module.add_function(wrap_pyfunction!(change_block, module)?)
}

#[pyfunction]
fn hash_words(words: &Bound<'_, PyAny>) -> PyResult<(usize, Vec<u8>)> {
    let mut hashes = Vec::new();
    for word in words.try_iter()? {
        let word = word?.cast_into::<PyString>()?;
        hashes.push(crc32fast::hash(word.to_str()?.as_bytes()));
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
    for (hash, end) in numbers(hashes).zip(ends.chunks_exact(2)) {
        let end = usize::from(u16::from_ne_bytes([end[0], end[1]]));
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

fn numbers(data: &[u8]) -> impl Iterator<Item = u32> + '_ {
    data.chunks_exact(4)
        .map(|four| u32::from_ne_bytes([four[0], four[1], four[2], four[3]]))
}
