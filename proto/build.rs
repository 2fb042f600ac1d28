//! Compiles the protocol definitions without a `protoc` binary. Also writes `wire.txt`, a listing of `ControlService` that
//! a test compares with the released protocol.
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use protox::prost::Message as _;
use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    let mut files: Vec<_> = fs::read_dir("holdfast/v1")?
        .map(|entry| entry.map(|e| e.path()))
        .collect::<Result<_, _>>()?;
    files.sort();
    println!("cargo:rerun-if-changed=holdfast/v1");
    let set = protox::compile(&files, ["."])?;
    fs::write(
        Path::new(&env::var("OUT_DIR")?).join("wire.txt"),
        listing(&set).join("\n"),
    )?;
    fs::write(
        Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"),
        set.encode_to_vec(),
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::RoomyCodec")
        .compile_fds(set)?;
    Ok(())
}

/// Returns the lines of `ControlService`, and of the messages and enums that it uses.
fn listing(set: &FileDescriptorSet) -> Vec<String> {
    let (mut listed, mut others): (Vec<_>, Vec<_>) =
        (all_lines(set).into_iter()).partition(|line| line.starts_with("call holdfast.v1.ControlService/"));
    let mut next = 0;
    while let Some(line) = listed.get(next).cloned() {
        // A reference to a type starts with a dot, and the second word of a line names the type that it belongs to.
        for name in line
            .split([' ', '(', ')'])
            .filter_map(|word| word.strip_prefix('.'))
        {
            listed.extend(others.extract_if(.., |other| other.split(' ').nth(1) == Some(name)));
        }
        next += 1;
    }
    listed.sort();
    listed
}

/// Returns one line per RPC, field and enum value, with every detail that programs of another version rely on.
fn all_lines(set: &FileDescriptorSet) -> Vec<String> {
    let mut lines = Vec::new();
    for file in &set.file {
        let package = file.package();
        for message in &file.message_type {
            list_message(&format!("{package}.{}", message.name()), message, &mut lines);
        }
        for enumeration in &file.enum_type {
            list_enum(
                &format!("{package}.{}", enumeration.name()),
                enumeration,
                &mut lines,
            );
        }
        for service in &file.service {
            for call in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                lines.push(format!(
                    "call {package}.{}/{} ({}{}) returns ({}{})",
                    service.name(),
                    call.name(),
                    stream(call.client_streaming()),
                    call.input_type(),
                    stream(call.server_streaming()),
                    call.output_type(),
                ));
            }
        }
    }
    lines
}

fn list_message(name: &str, message: &DescriptorProto, lines: &mut Vec<String>) {
    for field in &message.field {
        let kind = match field.type_name() {
            "" => field.r#type().as_str_name(),
            named => named,
        };
        lines.push(format!(
            "field {name} {} = {}: {} {kind}",
            field.name(),
            field.number(),
            field.label().as_str_name(),
        ));
    }
    for nested in &message.nested_type {
        list_message(&format!("{name}.{}", nested.name()), nested, lines);
    }
    for enumeration in &message.enum_type {
        list_enum(&format!("{name}.{}", enumeration.name()), enumeration, lines);
    }
}

fn list_enum(name: &str, enumeration: &EnumDescriptorProto, lines: &mut Vec<String>) {
    lines.extend(
        enumeration
            .value
            .iter()
            .map(|value| format!("value {name} {} = {}", value.name(), value.number())),
    );
}
