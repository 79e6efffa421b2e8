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

    /// The modules that `build.rs` has generated, for `build-wheel`.
    #[pyo3::pyfunction]
    fn generated_modules() -> [(&'static str, &'static str); 2] {
        [
            ("v1.py", include_str!(concat!(env!("OUT_DIR"), "/v1.py"))),
            ("_rpc_async.py", include_str!(concat!(env!("OUT_DIR"), "/_rpc_async.py"))),
        ]
    }
}
