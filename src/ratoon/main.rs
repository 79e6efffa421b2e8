//! The program `ratoon`: the command line, with the commands that need a node.

/// RocksDB uses `malloc`: replacing that, too, breaks libraries that are preloaded.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// Release binaries contain no failpoints, whatever features a build enables.
#[cfg(feature = "faults")]
compile_error!("`ratoon` has no failpoints: build `ratoon-faulty` alone, with --bin ratoon-faulty");

fn main() {
    ratoon_cli::main(ratoon::commands::run)
}
