//! `ratoon._native`: the client library for the Python package, which is its only user.
//!
//! A method starts nothing. It returns a `Call`, which the package either waits for or hands to an event
//! loop, so one method serves both the blocking and the asyncio API. `ratoon/_native.pyi` has the types.

mod call;
mod connection;
mod data;
mod handles;
mod load;
mod messages;
mod process;
mod watch;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use super::call::{Call, Completions, Task};
    #[pymodule_export]
    use super::connection::Connection;
    #[pymodule_export]
    use super::handles::{Items, Lock, Reader, Writer};
    #[pymodule_export]
    use super::load::Input;
}
