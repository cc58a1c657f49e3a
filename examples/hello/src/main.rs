//! Calls `HelloService` from Rust through a node's Thrift port: `cargo run -p hello -- PORT`.

use thrift::protocol::{
    TBinaryInputProtocol, TBinaryOutputProtocol, TFieldIdentifier, TInputProtocol, TMessageIdentifier, TMessageType,
    TMultiplexedOutputProtocol, TOutputProtocol, TStructIdentifier, TType,
};
use thrift::transport::{TFramedReadTransport, TFramedWriteTransport, TIoChannel, TTcpChannel};

fn main() -> thrift::Result<()> {
    let port = std::env::args().nth(1).ok_or("pass a node's Thrift port, such as 7402")?;
    let mut channel = TTcpChannel::new();
    channel.open(format!("127.0.0.1:{port}"))?;
    let (read, write) = channel.split()?;
    let mut input = TBinaryInputProtocol::new(TFramedReadTransport::new(read), true);
    let output = TBinaryOutputProtocol::new(TFramedWriteTransport::new(write), true);
    // A node serves all services on one port, so each call prefixes the method name with the service name.
    let mut output = TMultiplexedOutputProtocol::new("HelloService", output);
    println!("{}", say_hello(&mut input, &mut output, "Rust")?);
    Ok(())
}

/// A handwritten equivalent of what `thrift --gen rs hello.thrift` generates, so that the example needs no Thrift
/// compiler.
fn say_hello(input: &mut dyn TInputProtocol, output: &mut dyn TOutputProtocol, name: &str) -> thrift::Result<String> {
    output.write_message_begin(&TMessageIdentifier::new("sayHello", TMessageType::Call, 1))?;
    output.write_struct_begin(&TStructIdentifier::new("HelloServiceSayHelloArgs"))?;
    output.write_field_begin(&TFieldIdentifier::new("name", TType::String, 1))?;
    output.write_string(name)?;
    output.write_field_end()?;
    output.write_field_stop()?;
    output.write_struct_end()?;
    output.write_message_end()?;
    output.flush()?;

    if input.read_message_begin()?.message_type == TMessageType::Exception {
        return Err(thrift::Error::Application(thrift::Error::read_application_error_from_in_protocol(input)?));
    }
    let mut greeting = String::new();
    input.read_struct_begin()?;
    loop {
        let field = input.read_field_begin()?;
        match field.id {
            _ if field.field_type == TType::Stop => break,
            Some(0) => greeting = input.read_string()?,
            _ => input.skip(field.field_type)?,
        }
        input.read_field_end()?;
    }
    input.read_struct_end()?;
    input.read_message_end()?;
    Ok(greeting)
}
