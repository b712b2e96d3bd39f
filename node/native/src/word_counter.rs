//! Counts the tokens of texts word by word, with a table of known words.
//!
//! `context_node.vocabularies.word_counter` says why texts are counted by word, and what a word is.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use foldhash::fast::RandomState;
use pyo3::prelude::*;
use pyo3::types::PyString;

/// A longer word is not stored.
const WORD_BYTES_MAX: usize = 31;

/// New words that are stored from one text, at most. A text with more of them, in proportion to its
/// length, is counted as a whole: each call of the tokenizer costs as much as three known words.
const NEW_WORDS_MAX: usize = 16;
const WORDS_PER_NEW_WORD: usize = 8;

/// The bytes of a word, zeros, and its length. So a lookup needs one read of memory.
type Key = [u8; WORD_BYTES_MAX + 1];

fn to_key(word: &[u8]) -> Key {
    let mut key = [0; WORD_BYTES_MAX + 1];
    key[..word.len()].copy_from_slice(word);
    key[WORD_BYTES_MAX] = word.len() as u8;
    key
}

/// Counts the tokens of texts for one vocabulary.
#[pyclass(frozen, module = "context_node._native")]
pub struct WordCounter {
    count_tokens: Py<PyAny>,
    words_max: usize,
    /// Never locked while Python code runs.
    known: Mutex<HashMap<Key, u8, RandomState>>,
}

#[pymethods]
impl WordCounter {
    #[new]
    fn new(count_tokens: Py<PyAny>, words_max: usize) -> Self {
        let known = Mutex::default();
        Self {
            count_tokens,
            words_max,
            known,
        }
    }

    fn count(&self, py: Python<'_>, text: &Bound<'_, PyString>) -> PyResult<usize> {
        let Ok(content) = text.to_str() else {
            return self.ask(py, text); // it has a lone surrogate
        };
        let (mut total, words, mut new) = self.look_up(content);
        let is_whole = new.len() > NEW_WORDS_MAX.max(words / WORDS_PER_NEW_WORD);
        if is_whole {
            // What is learned now makes the next text cheaper.
            new.retain(|word| word.len() <= WORD_BYTES_MAX);
            new.truncate(NEW_WORDS_MAX);
        }
        for word in new {
            let tokens = self.ask(py, &PyString::new(py, word))?;
            self.learn(word, tokens);
            total += tokens;
        }
        if is_whole {
            return self.ask(py, text);
        }
        Ok(total)
    }

    /// The number of known words.
    fn __len__(&self) -> usize {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .len()
    }
}

impl WordCounter {
    /// The tokens of all known words, the number of words, and the new ones.
    fn look_up<'a>(&self, text: &'a str) -> (usize, usize, Vec<&'a str>) {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut total, mut words, mut new) = (0, 0, Vec::new());
        for word in Words(text) {
            words += 1;
            let tokens = match word.len() {
                0..=WORD_BYTES_MAX => known.get(&to_key(word.as_bytes())),
                _ => None,
            };
            match tokens {
                Some(tokens) => total += usize::from(*tokens),
                None => new.push(word),
            }
        }
        (total, words, new)
    }

    fn learn(&self, word: &str, tokens: usize) {
        let Ok(tokens) = u8::try_from(tokens) else {
            return;
        };
        if word.len() <= WORD_BYTES_MAX {
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            if known.len() >= self.words_max {
                known.clear();
            }
            known.insert(to_key(word.as_bytes()), tokens);
        }
    }

    fn ask(&self, py: Python<'_>, text: &Bound<'_, PyString>) -> PyResult<usize> {
        self.count_tokens.bind(py).call1((text,))?.extract()
    }
}

/// The words of a text, in order and without gaps.
struct Words<'a>(&'a str);

impl<'a> Iterator for Words<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let text = self.0;
        if text.is_empty() {
            return None;
        }
        let bytes = text.as_bytes();
        let mut position = 1;
        let mut before = KINDS[usize::from(bytes[0])];
        while position < bytes.len() {
            let here = KINDS[usize::from(bytes[position])];
            let begins = match (before, here) {
                // The last of several blanks belongs to the text after it.
                (_, Kind::Blank) if is_text_at(text, position + 1) => true,
                (Kind::Break, _) => bytes[position] != b'/' && begins_line(text, position),
                (Kind::Letter, Kind::Mark) => true,
                _ => false,
            };
            if begins {
                break;
            }
            before = here;
            position += 1;
        }
        let (word, rest) = text.split_at(position);
        self.0 = rest;
        Some(word)
    }
}

/// The kinds of bytes that decide where a word begins.
#[derive(Clone, Copy)]
enum Kind {
    Blank,
    /// A line break.
    Break,
    /// An ASCII letter or digit.
    Letter,
    /// An ASCII mark, except the apostrophe: it may belong to the word before it.
    Mark,
    Other,
}

static KINDS: [Kind; 256] = {
    let mut kinds = [Kind::Other; 256];
    let mut byte: u8 = 0;
    while byte < 128 {
        kinds[byte as usize] = match byte {
            b' ' => Kind::Blank,
            b'\n' | b'\r' => Kind::Break,
            b'\'' => Kind::Other,
            _ if byte.is_ascii_alphanumeric() => Kind::Letter,
            _ if byte.is_ascii_punctuation() => Kind::Mark,
            _ => Kind::Other,
        };
        byte += 1;
    }
    kinds
};

/// Whether there is a character at `position`, and it is no white space.
fn is_text_at(text: &str, position: usize) -> bool {
    match text.as_bytes().get(position) {
        None => false,
        Some(byte) if byte.is_ascii() => !(*byte as char).is_whitespace(),
        Some(_) => text[position..].starts_with(|first: char| !first.is_whitespace()),
    }
}

/// Whether text follows at `position` or after more white space without a line break.
fn begins_line(text: &str, position: usize) -> bool {
    text[position..]
        .chars()
        .find(|one| !one.is_whitespace() || matches!(one, '\n' | '\r'))
        .is_some_and(|one| !one.is_whitespace())
}
