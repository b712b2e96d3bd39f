//! `context_node._native`: the parts of a node that are written in Rust. They are independent of
//! each other, and share one extension to share one build. `_native.pyi` documents the interface.

mod code_words;
mod raft;
mod sqlite;
mod token_table;
mod word_counter;
mod word_index;
mod word_matches;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    raft::register(module)?;
    sqlite::register(module)?;
    code_words::register(module)?;
    word_index::register(module)?;
    module.add_class::<token_table::TokenTable>()?;
    module.add_class::<word_matches::WordMatches>()?;
    module.add_class::<word_counter::WordCounter>()
}
