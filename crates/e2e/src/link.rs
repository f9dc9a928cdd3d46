//! A way to a port that can be cut: what is sent then is held up without a word, as by a network that is gone.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use crate::broker::reserve_port;

/// Whether the links that share it are cut.
#[derive(Clone, Default)]
pub struct Switch(Arc<(Mutex<bool>, Condvar)>);

impl Switch {
    /// Cuts, or mends.
    pub fn set_cut(&self, is_cut: bool) {
        *self.0.0.lock().expect("nobody panics") = is_cut;
        self.0.1.notify_all();
    }

    fn wait(&self) {
        drop(self.0.1.wait_while(self.0.0.lock().expect("nobody panics"), |is_cut| *is_cut));
    }
}

/// A port of loopback that leads to `port` unless `switch` is cut, for as long as the process lives.
///
/// # Panics
/// When no port can be had.
pub fn to(port: u16, switch: Switch) -> u16 {
    let own = reserve_port();
    let listener = TcpListener::bind(("127.0.0.1", own)).expect("it was free");
    std::thread::spawn(move || {
        for near in listener.incoming().flatten().map(Arc::new) {
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)).map(Arc::new) else { continue };
            for (from, to) in [(near.clone(), far.clone()), (far, near)] {
                let switch = switch.clone();
                std::thread::spawn(move || carry(&from, &to, &switch));
            }
        }
    });
    own
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, switch: &Switch) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).unwrap_or(0);
        switch.wait();
        if count == 0 || to.write_all(&buffer[..count]).is_err() {
            let _ = to.shutdown(Shutdown::Both);
            return;
        }
    }
}
