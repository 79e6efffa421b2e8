//! Generates `plan`, which passes each command of the Raft log to the function with its name.

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let pool = compile(&["ratoon/v1", "ratoon/internal/v1"])?.descriptor_pool();
    let request = pool.get_message_by_name("ratoon.internal.v1.Request");
    let commands = request.and_then(|request| request.oneofs().next());
    let commands = commands.ok_or("entry.proto has no Request with a oneof")?;

    let mut arms = String::new();
    for field in commands.fields() {
        arms += &arm(field.name(), "_");
    }
    for rpc in Rpc::all(&pool)?.iter().filter(|rpc| rpc.command().is_some()) {
        arms += &arm(&rpc.function(), &rpc.response());
    }

    let plan = format!("fn plan(command: Command) -> Planned {{ match command {{ {arms} }} }}");
    generate("commands.rs", plan)
}

/// The compiler checks that the function plans this response.
fn arm(function: &str, response: &str) -> String {
    let variant = function.to_upper_camel_case();
    format!(
        "Command::{variant}(message) => {function}(message).map(Plan::<{response}>::untyped),\n"
    )
}
