//! A SQLite VFS shim (https://sqlite.org/vfs.html) that checks every page that is read.
//!
//! - In a database file, the last 4 bytes of a page hold the CRC-32 of its number and its content.
//! - In a WAL, SQLite checks frames only during recovery. The shim keeps the CRC-32 of each frame
//!   in memory, so that later reads and checkpoints are checked too. The file's format is SQLite's.
//!
//! A page that is wrong or missing fails with `SQLITE_IOERR_DATA`. SQLite's own cksumvfs is not
//! enough: see docs/design/storage.md.
//!
//! Safety: SQLite calls the `extern` functions with the pointers and sizes that its interface
//! promises, and calls those of a file only for a `File` that `open` has filled.

use std::collections::HashMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::mem::size_of;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::{ptr, slice};

use libsqlite3_sys::*;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

// Newer than the bindings.
const SQLITE_IOERR_DATA: c_int = SQLITE_IOERR | (32 << 8);
const SQLITE_IOCAP_SUBPAGE_READ: c_int = 0x8000;

// Sizes and offsets in bytes (https://sqlite.org/fileformat2.html).
const PAGE: usize = 4096;
const CONTENT: usize = PAGE - 4;
const DATABASE_HEADER: usize = 100;
const RESERVED_BYTES_AT: usize = 20;
const PAGE_COUNT_AT: usize = 28;
/// The page here is for locks, and is never written.
const LOCK_PAGE_AT: i64 = 1 << 30;
const WAL_HEADER: i64 = 32;
const FRAME_HEADER: usize = 24;
const FRAME: usize = FRAME_HEADER + PAGE;

/// The checksum of each page in one WAL, by its offset.
type Frames = Mutex<HashMap<i64, u32>>;

#[repr(C)]
struct Vfs {
    this: sqlite3_vfs,
    base: *mut sqlite3_vfs,
    /// By path, because all connections to a database share its WAL.
    wals: Mutex<HashMap<CString, Weak<Frames>>>,
}

/// The file of the base VFS follows it in memory.
#[repr(C)]
struct File {
    this: sqlite3_file,
    /// `None` for a database file.
    frames: Option<Arc<Frames>>,
}

/// Calls a method of the file of the base VFS.
macro_rules! base {
    ($file:expr, $method:ident $(, $argument:expr)*) => {{
        let inner = $file.cast::<File>().add(1).cast::<sqlite3_file>();
        (*(*inner).pMethods).$method.expect(stringify!($method))(inner $(, $argument)*)
    }};
}

/// A method that the shim leaves unchanged.
macro_rules! forward {
    ($method:ident($($name:ident: $kind:ty),*) $(-> $result:ty)?) => {{
        unsafe extern "C" fn call(file: *mut sqlite3_file $(, $name: $kind)*) $(-> $result)? { unsafe {
            base!(file, $method $(, $name)*)
        }}
        Some(call)
    }};
}

/// Version 2 has no memory maps, which would bypass `read`.
static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 2,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xDeviceCharacteristics: Some(device_characteristics),
    xTruncate: forward!(xTruncate(size: i64) -> c_int),
    xSync: forward!(xSync(flags: c_int) -> c_int),
    xFileSize: forward!(xFileSize(size: *mut i64) -> c_int),
    xLock: forward!(xLock(level: c_int) -> c_int),
    xUnlock: forward!(xUnlock(level: c_int) -> c_int),
    xCheckReservedLock: forward!(xCheckReservedLock(out: *mut c_int) -> c_int),
    xFileControl: forward!(xFileControl(op: c_int, argument: *mut c_void) -> c_int),
    xSectorSize: forward!(xSectorSize() -> c_int),
    xShmMap: forward!(xShmMap(at: c_int, size: c_int, grow: c_int, out: *mut *mut c_void) -> c_int),
    xShmLock: forward!(xShmLock(at: c_int, count: c_int, flags: c_int) -> c_int),
    xShmBarrier: forward!(xShmBarrier()),
    xShmUnmap: forward!(xShmUnmap(delete: c_int) -> c_int),
    xFetch: None,
    xUnfetch: None,
};

static METHODS_WITHOUT_SHARED_MEMORY: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 1,
    ..METHODS
};

/// The entry point as a SQLite extension. It gives this library the functions of apsw's SQLite.
#[unsafe(no_mangle)]
unsafe extern "C" fn sqlite3_extension_init(
    _connection: *mut sqlite3,
    _error: *mut *mut c_char,
    api: *mut sqlite3_api_routines,
) -> c_int {
    unsafe {
        match rusqlite_extension_init2(api) {
            Ok(()) => SQLITE_OK_LOAD_PERMANENTLY,
            Err(_) => SQLITE_ERROR,
        }
    }
}

/// Registers the shim over another VFS; see `_native.pyi`.
#[pyfunction]
pub fn register_checksum_vfs(name: &str, base: &str) -> PyResult<()> {
    let (name, base) = (CString::new(name)?, CString::new(base)?);
    // SAFETY: the shim and its name are never freed, as SQLite requires.
    unsafe {
        let base = sqlite3_vfs_find(base.as_ptr());
        if base.is_null() {
            return Err(PyRuntimeError::new_err("there is no such VFS"));
        }
        let this = sqlite3_vfs {
            zName: name.into_raw(),
            szOsFile: (*base).szOsFile + size_of::<File>() as c_int,
            xOpen: Some(open),
            ..*base
        };
        let wals = Mutex::default();
        sqlite3_vfs_register(Box::into_raw(Box::new(Vfs { this, base, wals })).cast(), 0);
    }
    Ok(())
}

/// Reads pages of a database file without the interpreter's lock; see `_native.pyi`.
#[pyfunction]
pub fn check_pages(py: Python<'_>, file: usize, first: i64, count: i64) -> (i64, Option<i64>) {
    py.detach(|| {
        let mut page = [0; PAGE];
        let is_intact = |number: i64, page: &mut [u8; PAGE]| {
            let (offset, buffer) = (number * PAGE as i64, page.as_mut_ptr().cast());
            // SAFETY: the caller keeps the file open.
            offset == LOCK_PAGE_AT
                || unsafe { read(file as *mut _, buffer, PAGE as c_int, offset) } == SQLITE_OK
        };
        if !is_intact(0, &mut page) {
            return (0, Some(0));
        }
        let pages = u32::from_be_bytes(std::array::from_fn(|at| page[PAGE_COUNT_AT + at])).into();
        let mut numbers = first..(first + count).min(pages);
        (pages, numbers.find(|&number| !is_intact(number, &mut page)))
    })
}

unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    path: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    unsafe {
        let Vfs { base, wals, .. } = &*vfs.cast::<Vfs>();
        let open_base = (**base).xOpen.expect("xOpen");
        if flags & (SQLITE_OPEN_MAIN_DB | SQLITE_OPEN_WAL) == 0 {
            return open_base(*base, path, file, flags, out_flags);
        }
        let inner = file.cast::<File>().add(1).cast::<sqlite3_file>();
        (*file).pMethods = ptr::null();
        let code = open_base(*base, path, inner, flags, out_flags);
        if code != SQLITE_OK {
            return code;
        }
        let frames = (flags & SQLITE_OPEN_WAL != 0).then(|| {
            let mut wals = locked(wals);
            wals.retain(|_, frames| frames.strong_count() > 0);
            let known = wals.entry(CStr::from_ptr(path).into()).or_default();
            let frames = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&frames);
            frames
        });
        let methods = (*inner).pMethods;
        let this = sqlite3_file {
            pMethods: if (*methods).iVersion >= 2 && (*methods).xShmMap.is_some() {
                &METHODS
            } else {
                &METHODS_WITHOUT_SHARED_MEMORY
            },
        };
        file.cast::<File>().write(File { this, frames });
        SQLITE_OK
    }
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    unsafe {
        (*file.cast::<File>()).frames = None;
        base!(file, xClose)
    }
}

/// Makes SQLite read whole pages, also of long rows.
unsafe extern "C" fn device_characteristics(file: *mut sqlite3_file) -> c_int {
    unsafe { base!(file, xDeviceCharacteristics) & !SQLITE_IOCAP_SUBPAGE_READ }
}

unsafe extern "C" fn read(
    file: *mut sqlite3_file,
    buffer: *mut c_void,
    size: c_int,
    offset: i64,
) -> c_int {
    unsafe {
        let code = base!(file, xRead, buffer, size, offset);
        // A short read is filled with zeros, and then fails the check.
        if code != SQLITE_OK && code != SQLITE_IOERR_SHORT_READ {
            return code;
        }
        let bytes = slice::from_raw_parts(buffer.cast::<u8>(), size as usize);
        let is_intact = match (&(*file.cast::<File>()).frames, bytes.len()) {
            // The header is read again, as a part of the first page.
            (None, ..=DATABASE_HEADER) => true,
            (None, PAGE) => bytes[CONTENT..] == page_checksum(bytes, offset),
            (None, _) => false,
            // A frame that this process has not written is first read by recovery, which checks it.
            (Some(frames), size @ (PAGE | FRAME)) => {
                let header = size - PAGE;
                let found = crc32fast::hash(&bytes[header..]);
                found
                    == *locked(frames)
                        .entry(offset + header as i64)
                        .or_insert(found)
            }
            (Some(_), _) => true,
        };
        if is_intact { code } else { SQLITE_IOERR_DATA }
    }
}

unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    buffer: *const c_void,
    size: c_int,
    offset: i64,
) -> c_int {
    unsafe {
        let bytes = slice::from_raw_parts(buffer.cast::<u8>(), size as usize);
        if let Some(frames) = &(*file.cast::<File>()).frames {
            if (offset - WAL_HEADER) % FRAME as i64 == FRAME_HEADER as i64 {
                locked(frames).insert(offset, crc32fast::hash(bytes));
            }
            return base!(file, xWrite, buffer, size, offset);
        }
        let Ok(mut page) = <[u8; PAGE]>::try_from(bytes) else {
            return SQLITE_IOERR_WRITE;
        };
        if offset == 0 && usize::from(page[RESERVED_BYTES_AT]) != PAGE - CONTENT {
            return SQLITE_IOERR_WRITE; // the checksum would overwrite data
        }
        page[CONTENT..].copy_from_slice(&page_checksum(bytes, offset));
        base!(file, xWrite, page.as_ptr().cast(), size, offset)
    }
}

/// The page's number is the seed, so a page of zeros and a page at the wrong offset fail too.
fn page_checksum(page: &[u8], offset: i64) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new_with_initial((offset / PAGE as i64) as u32);
    hasher.update(&page[..CONTENT]);
    hasher.finalize().to_le_bytes()
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
