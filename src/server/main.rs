//! Parses the command line, runs it, and exits with its code.
//!
//! A panic in any thread aborts the process with the exit code for a defect. A node that has broken
//! an assertion must not continue, and acknowledged data is already on disk.

mod allocator;

use std::io::Write;

use ratoon::cli;

/// RocksDB uses `malloc`: replacing that, too, breaks libraries that are preloaded.
#[global_allocator]
static ALLOCATOR: allocator::BySize = allocator::BySize;

// Release binaries contain no failpoints, whatever features a build enables.
#[cfg(feature = "faults")]
compile_error!("`ratoon` has no failpoints: build `ratoon-faulty` alone, with --bin ratoon-faulty");

fn main() {
    // Data, exports and profiles are private, also inside a directory that others can read.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    std::panic::set_hook(Box::new(|panic| {
        // If stderr is closed, the message is lost; the exit code remains.
        let _ignored = writeln!(
            std::io::stderr().lock(),
            "error: {panic}\nhint: this is a bug of ratoon {}; please report it with this text and \
             the log",
            env!("CARGO_PKG_VERSION"),
        );
        cli::end(cli::EXIT_DEFECT);
    }));
    let code = cli::run(std::env::args_os());
    // If stdout is closed, nobody reads the rest; the exit code remains.
    let _ignored = std::io::stdout().flush();
    cli::end(code);
}
