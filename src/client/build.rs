//! Generates the client side of the API's services, and the server side for this crate's tests. The
//! message types are in `ratoon-api`.

use std::path::Path;

use heck::ToSnakeCase;
use protox::prost_reflect::prost_types::{MethodDescriptorProto, ServiceDescriptorProto};

include!("../../proto/compile.rs");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = descriptors("ratoon/v1")?;
    let out = std::env::var("OUT_DIR")?;
    for (side, is_client) in [("client", true), ("server", false)] {
        let directory = Path::new(&out).join(side);
        std::fs::create_dir_all(&directory)?;
        tonic_prost_build::configure()
            .extern_path(".ratoon.v1", "::ratoon_api::v1")
            .build_client(is_client)
            .build_server(!is_client)
            .generate_default_stubs(true)
            .out_dir(directory)
            .compile_fds(descriptors.clone())?;
    }
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    std::fs::write(Path::new(&out).join("rpc.rs"), services.map(module).collect::<String>())?;
    Ok(())
}

/// The functions of one service, for `rpc.rs`.
fn module(service: &ServiceDescriptorProto) -> String {
    let functions: String =
        service.method.iter().filter_map(|method| function(service.name(), method)).collect();
    let name = service.name().to_snake_case();
    format!("#[allow(dead_code)]\npub mod {name} {{\nuse super::*;\n{functions}}}\n")
}

fn function(service: &str, method: &MethodDescriptorProto) -> Option<String> {
    let rust_type = |message: &str| message.replace(".ratoon.v1.", "ratoon_api::v1::");
    let mut sent = rust_type(method.input_type());
    let mut answer = rust_type(method.output_type());
    if method.client_streaming() {
        sent = format!("impl futures::Stream<Item = {sent}> + Send + 'static");
    }
    if method.server_streaming() {
        answer = format!("Streaming<{answer}>");
    }
    let send = match (method.client_streaming(), method.server_streaming()) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, true) => "streaming",
        // The library does not use these methods, because they cannot resume.
        (true, false) => return None,
    };
    let name = method.name().to_snake_case();
    let path = format!("/ratoon.v1.{service}/{}", method.name());
    Some(format!(
        "pub fn {name}(channel: Channel, request: Request<{sent}>) -> Sending<'static, {answer}> {{
            {send}(channel, {path:?}, request)
        }}\n"
    ))
}
