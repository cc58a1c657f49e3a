//! Reaches the socket of an encrypted connection, to set its options or to reset it.

use std::any::Any;
use std::time::Duration;

use weft_host::Io;

use crate::PrefixedIo;
use crate::expiring::ExpiringIo;

type ClientStream = tokio_rustls::client::TlsStream<Box<dyn Io>>;
type ServerStream = tokio_rustls::server::TlsStream<PrefixedIo>;

/// Returns the stream beneath a client's or a port's TLS connection, or `io` itself if it is not one.
pub fn beneath_tls(io: &mut Box<dyn Io>) -> &mut Box<dyn Io> {
    if is::<ClientStream>(&**io) {
        downcast::<ClientStream>(&mut **io).get_mut().0
    } else if is::<ServerStream>(&**io) {
        &mut downcast::<ServerStream>(&mut **io).get_mut().0.io
    } else if is::<ExpiringIo<ServerStream>>(&**io) {
        &mut downcast::<ExpiringIo<ServerStream>>(&mut **io).io.get_mut().0.io
    } else {
        io
    }
}

/// Returns the time until the client's certificate on a port's connection expires, if it has presented one.
pub fn certificate_time_left(io: &dyn Io) -> Option<Duration> {
    (io as &dyn Any).downcast_ref::<ExpiringIo<ServerStream>>().map(ExpiringIo::time_left)
}

fn is<T: Any>(io: &dyn Any) -> bool {
    io.is::<T>()
}

fn downcast<T: Any>(io: &mut dyn Any) -> &mut T {
    io.downcast_mut().expect("the type was checked")
}
