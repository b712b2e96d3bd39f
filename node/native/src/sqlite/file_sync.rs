//! Syncs open SQLite files (`xSync`) in a thread that never takes the interpreter's lock.
//!
//! A Python thread that waits for fdatasync takes the interpreter's lock when it wakes up, and the
//! event loop holds that lock. This cost eight thread switches per commit and a tenth of all CPU
//! time. This thread gets its requests from a channel and reports each result with a byte in a
//! socket that the event loop watches.
//!
//! A file is identified by the address of its `sqlite3_file` (`SQLITE_FCNTL_JOURNAL_POINTER`
//! returns that of a WAL). So each sync goes through the VFS with which the database was opened,
//! like SQLite's own (https://sqlite.org/c3ref/io_methods.html).

use std::collections::VecDeque;
use std::io::{Error, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use libsqlite3_sys::{SQLITE_SYNC_NORMAL, sqlite3_file};
use pyo3::exceptions::{PyOSError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;

/// `EIO`, for a VFS that fails without an error number.
const NO_REASON: i32 = 5;

/// The result of a sync: SQLite's code, and the system's error number if the code is not 0.
type Outcome = (i32, i32);

/// # Safety
/// `address` is that of a `sqlite3_file` that stays open until this function returns.
unsafe fn sync_at(address: usize) -> Outcome {
    unsafe {
        let file = address as *mut sqlite3_file;
        let methods = (*file).pMethods;
        if methods.is_null() {
            return (1, NO_REASON);
        }
        match (*methods).xSync {
            None => (1, NO_REASON),
            Some(sync) => match sync(file, SQLITE_SYNC_NORMAL) {
                0 => (0, 0),
                code => (
                    code,
                    Error::last_os_error().raw_os_error().unwrap_or(NO_REASON),
                ),
            },
        }
    }
}

fn failure((code, number): Outcome) -> Option<PyErr> {
    if code == 0 {
        return None;
    }
    let number = if number == 0 { NO_REASON } else { number };
    let text = format!("{} (SQLite code {code})", Error::from_raw_os_error(number));
    Some(PyOSError::new_err((number, text)))
}

fn checked(file: usize) -> PyResult<usize> {
    if file == 0 || !file.is_multiple_of(std::mem::align_of::<sqlite3_file>()) {
        return Err(PyValueError::new_err("this is no address of an open file"));
    }
    Ok(file)
}

/// Syncs in this thread, without the interpreter's lock; see `_native.pyi`.
#[pyfunction]
pub fn sync_file(py: Python<'_>, file: usize) -> PyResult<()> {
    let file = checked(file)?;
    // SAFETY: the caller keeps the file open.
    let outcome = py.detach(|| unsafe { sync_at(file) });
    // A VFS in Python may have left an exception.
    match PyErr::take(py).or_else(|| failure(outcome)) {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// A thread that syncs files; see `_native.pyi`.
#[pyclass(module = "context_node._native")]
pub struct FileSync {
    requests: Option<Sender<usize>>,
    outcomes: Arc<Mutex<VecDeque<Outcome>>>,
    signal: UnixStream,
    thread: Option<JoinHandle<()>>,
}

#[pymethods]
impl FileSync {
    #[new]
    fn new() -> PyResult<Self> {
        let (signal, mut notifier) = UnixStream::pair()?;
        signal.set_nonblocking(true)?;
        let (requests, received) = channel::<usize>();
        let outcomes = Arc::new(Mutex::new(VecDeque::new()));
        let results = Arc::clone(&outcomes);
        let work = move || {
            while let Ok(file) = received.recv() {
                // SAFETY: the caller keeps the file open until it has taken the result.
                let outcome = unsafe { sync_at(file) };
                results
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push_back(outcome);
                if notifier.write_all(&[0]).is_err() {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("sync".into())
            .spawn(work)?;
        Ok(FileSync {
            requests: Some(requests),
            outcomes,
            signal,
            thread: Some(thread),
        })
    }

    fn fileno(&self) -> i32 {
        self.signal.as_raw_fd()
    }

    fn submit(&self, file: usize) -> PyResult<()> {
        let file = checked(file)?;
        let sent = self
            .requests
            .as_ref()
            .is_some_and(|requests| requests.send(file).is_ok());
        if sent {
            Ok(())
        } else {
            Err(PyRuntimeError::new_err("this thread was ended"))
        }
    }

    fn take(&mut self) -> Vec<Option<PyErr>> {
        // Read the signals first, so that a result that arrives later wakes the event loop again.
        let _ = self.signal.read(&mut [0; 64]);
        self.outcomes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .drain(..)
            .map(failure)
            .collect()
    }

    fn close(&mut self, py: Python<'_>) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A VFS in Python may need the interpreter to finish.
            let _ = py.detach(|| thread.join());
        }
    }
}
