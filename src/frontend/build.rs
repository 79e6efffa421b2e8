//! Generates the server traits of the API's services, and the list of the files of the console.

use std::collections::BTreeMap;

include!("../../proto/compile.rs");

fn main() -> Built<()> {
    let pool = compile(&["ratoon/v1"])?.descriptor_pool();
    generate("services.rs", services(&Rpc::all(&pool)?))?;
    generate("schema.js", console_schema(&pool))?;
    generate("console.rs", console_files()?)
}

/// Generates a trait for each service, and the dispatch of a call to them. See `grpc/mod.rs`.
fn services(rpcs: &[Rpc]) -> String {
    let mut traits: BTreeMap<String, String> = BTreeMap::new();
    let mut arms = String::new();
    for rpc in rpcs {
        let Rpc { method, .. } = rpc;
        let service = method.parent_service().name().to_owned();
        let function = rpc.function();
        let (caller_type, caller) = match rpc.rule("access").as_str() {
            "Anyone" => ("Arc<Connection>", "call.connection.clone()"),
            _ => ("Caller", "call.take_caller()?"),
        };
        let (request_type, request) = if method.is_client_streaming() {
            (format!("Messages<{}>", rpc.request()), "call.requests()")
        } else {
            (rpc.request(), "call.request().await?")
        };
        let (response_type, frame) = if method.is_server_streaming() {
            (format!("Messages<{}>", rpc.response()), "frame_all")
        } else {
            (rpc.response(), "frame_only")
        };

        let body =
            rpc.command().map_or(";", |_| "{ self.as_ref().execute(&caller, request).await }");
        *traits.entry(service.clone()).or_default() += &format!(
            "async fn {function}(&self, caller: {caller_type}, request: {request_type})
                -> Result<{response_type}, Failure> {body}\n"
        );
        arms += &format!(
            "{:?} => Box::pin(async move {{
                {frame}({service}::{function}(self, {caller}, {request}).await?)
            }}),\n",
            method.name()
        );
    }

    let traits = traits.iter().map(|(name, methods)| {
        format!("#[tonic::async_trait] pub(crate) trait {name}: AsRef<Services> + Sync {{ {methods} }}\n")
    });
    traits.collect::<String>()
        + &format!(
            "impl Dispatch for Services {{
                #[allow(clippy::too_many_lines)]
                fn call(&self, mut call: Call) -> BoxFuture<'_, Result<Messages<Framed>, Failure>> {{
                    match call.method {{ {arms} _ => Box::pin(async {{ Err(no_such_method()) }}) }}
                }}
            }}"
        )
}

/// Generates the types of all fields, by which the console converts the JSON of a response. A method
/// has the type of its response.
fn console_schema(pool: &DescriptorPool) -> String {
    let mut entries = String::new();
    for message in pool.all_messages().filter(|message| message.package_name() == "ratoon.v1") {
        let fields = message.fields().map(|field| {
            let kind = match field.kind() {
                Kind::Message(message) if field.is_map() => message.map_entry_value_field().kind(),
                kind => kind,
            };
            let name = match &kind {
                Kind::Message(message) => message.name().to_owned(),
                Kind::Enum(values) => format!("enum {}", values.name().to_snake_case()),
                scalar => format!("{scalar:?}"),
            };
            format!("{}: \"{}{name}\"", field.name(), if field.is_map() { "map " } else { "" })
        });
        entries += &format!("{}: {{ {} }},\n", message.name(), Vec::from_iter(fields).join(", "));
    }
    for method in pool.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let (service, response) = (method.parent_service().name().to_owned(), method.output());
        entries += &format!("\"{service}/{}\": {:?},\n", method.name(), response.name());
    }
    format!("export const TYPES = {{\n{entries}}};\n")
}

/// Generates a Rust expression with the name and the content of each file of the console.
fn console_files() -> Built<String> {
    const CONSOLE: &str = "console";
    println!("cargo:rerun-if-changed={CONSOLE}");
    let mut files =
        r#"("schema.js", include_str!(concat!(env!("OUT_DIR"), "/schema.js"))),"#.to_owned();
    for entry in walkdir::WalkDir::new(CONSOLE).sort_by_file_name() {
        let entry = entry?;
        if entry.file_type().is_file() {
            let name = entry.path().strip_prefix(CONSOLE)?;
            files += &format!(
                r#"({name:?}, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/{CONSOLE}/", {name:?}))),"#
            );
        }
    }
    Ok(format!("&[{files}]"))
}
