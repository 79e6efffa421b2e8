//! The program `ratoon-cli`: the commands of `ratoon` for clients. It builds without RocksDB.

fn main() {
    ratoon_cli::main(ratoon_cli::node_commands::refuse)
}
