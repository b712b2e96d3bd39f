//! The words that a tokenizer loses of names, paths and hashes. `search/words.py` adds them to the
//! index. This runs for each character of each message, and took ten times the tokenizer's time in
//! Python.

use pyo3::prelude::*;

/// The digits by which Git abbreviates a hash.
const HASH_DIGITS: usize = 7;
const EXTENSION_CHARS_MAX: usize = 4;
/// Anything longer is data, such as base64.
const RUN_CHARS_MAX: usize = 200;
const NAME_PARTS_MAX: usize = 8;

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(code_words, module)?)
}

#[pyfunction]
fn code_words(text: &str) -> (String, Vec<String>) {
    let (mut camel_parts, mut words) = (String::new(), Vec::new());
    let is_in_name = |each: char| each.is_ascii_alphanumeric() || each == '_';
    for run in text.split(|each| !is_in_name(each) && !"./\\-".contains(each)) {
        let run = run.trim_end_matches(['.', '/', '\\']);
        if run.len() > RUN_CHARS_MAX || run.bytes().skip(1).all(|each| each.is_ascii_lowercase()) {
            continue;
        }
        let is_uuid = run.matches('-').count() >= 4;
        for name in run.split(|each| !is_in_name(each)) {
            if is_hash(name) && !is_uuid {
                words.push(format!("{}*", &name[..HASH_DIGITS]));
            }
            add_name(name, &mut camel_parts, &mut words);
        }
        add_path(run, &mut words);
    }
    words
        .iter_mut()
        .for_each(|word| word.make_ascii_lowercase());
    (camel_parts, words)
}

fn is_hash(run: &str) -> bool {
    let has = |is_wanted: fn(&u8) -> bool| run.as_bytes().iter().any(is_wanted);
    run.len() >= HASH_DIGITS
        && has(u8::is_ascii_digit)
        && has(u8::is_ascii_alphabetic)
        && !has(|each| !each.is_ascii_hexdigit())
}

fn add_name(name: &str, camel_parts: &mut String, words: &mut Vec<String>) {
    let (mut parts, mut is_camel) = (Vec::new(), false);
    for piece in name.split('_').filter(|piece| !piece.is_empty()) {
        let mut start = 0;
        for at in (1..piece.len()).filter(|&at| begins_part(piece.as_bytes(), at)) {
            parts.push(&piece[start..at]);
            (start, is_camel) = (at, true);
        }
        parts.push(&piece[start..]);
    }
    if parts.len() <= NAME_PARTS_MAX {
        words.extend(parts.windows(2).map(|pair| pair.join("_")));
        if is_camel {
            camel_parts.extend(parts.iter().flat_map(|part| [part, " "]));
        }
    }
}

/// At `H`, `S` and `I` in `loadHTTPSessionIDs`.
fn begins_part(name: &[u8], at: usize) -> bool {
    let is_lower = |at: usize| name.get(at).is_some_and(u8::is_ascii_lowercase);
    let is_plural = name.get(at + 1) == Some(&b's') && !is_lower(at + 2);
    name[at].is_ascii_uppercase() && (is_lower(at - 1) || (is_lower(at + 1) && !is_plural))
}

fn add_path(run: &str, words: &mut Vec<String>) {
    let mut names = run.rsplit(['/', '\\']).filter(|name| !name.is_empty());
    let Some(file) = names.next() else { return };
    if let Some((base, extension)) = file.rsplit_once('.') {
        let is_extension = extension.len() <= EXTENSION_CHARS_MAX
            && extension.starts_with(|each: char| each.is_ascii_lowercase());
        if is_extension && !base.is_empty() {
            words.push(file.to_owned());
        }
    }
    if let Some(folder) = names.next() {
        words.push(format!("{folder}/{file}"));
    }
}
