//! Additions to SQLite: fsync without the interpreter's lock, and a checksum on every page.

mod file_sync;
mod page_checksums;

use pyo3::prelude::*;

use file_sync::{FileSync, sync_file};
use page_checksums::{check_pages, register_checksum_vfs};

pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<FileSync>()?;
    module.add_function(wrap_pyfunction!(sync_file, module)?)?;
    module.add_function(wrap_pyfunction!(register_checksum_vfs, module)?)?;
    module.add_function(wrap_pyfunction!(check_pages, module)?)
}
