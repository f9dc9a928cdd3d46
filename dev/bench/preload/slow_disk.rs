//! A library for `LD_PRELOAD` that makes flushes as slow as those of a cloud disk, and counts them.
//!
//! `fsync`, `fdatasync` and `syncfs` sleep for `SLOW_DISK_FLUSH_US` microseconds after they have run. Each call
//! sleeps on its own thread, so concurrent flushes overlap. The library does not see system calls that bypass
//! libc.
//!
//! If `SLOW_DISK_STAT` names the `stat` file of a block device, the library also simulates a [`Volume`] with the
//! optional limits `SLOW_DISK_BYTES_PER_S` and `SLOW_DISK_WRITES_PER_S`. The flush time then starts when that
//! volume would have finished the writes that the real device has received. A `pwrite` or `pwritev` on a
//! descriptor with `O_DIRECT` waits as a flush does. Reads are never delayed.
//!
//! The counts are in the file `SLOW_DISK_COUNTS/PID`, as one native `u64` for each [`Counter`]. The file is
//! mapped, so other processes can read it at any time, even after this one was killed.

#![cfg(all(target_os = "linux", target_pointer_width = "64"))]
#![allow(unsafe_code)] // The library replaces functions of libc, and calls the originals.

use std::ffi::{CStr, c_char, c_int, c_ulong, c_void};
use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{env, mem, process, ptr, thread};

const RTLD_NEXT: *mut c_void = ptr::without_provenance_mut(usize::MAX);
const MAP_FAILED: *mut c_void = ptr::without_provenance_mut(usize::MAX);
const PROT_READ_WRITE: c_int = 3;
const MAP_SHARED: c_int = 1;
const PR_SET_TIMERSLACK: c_int = 29;
const F_GETFL: c_int = 3;
const O_DIRECT: c_int = cfg_select! {
    target_arch = "aarch64" => 0o200_000,
    target_arch = "powerpc64" => 0o400_000,
    _ => 0o40_000,
};

/// The positions of counters in a device's `stat` file, from Linux's `Documentation/block/stat.rst`.
const STAT_WRITES: usize = 4;
const STAT_WRITTEN_SECTORS: usize = 6;
const STAT_FLUSHES: usize = 15;
/// That file counts sectors of this size, whatever the device's own size is.
const SECTOR_BYTES: u64 = 512;

// SAFETY: these are the signatures of the functions on 64-bit Linux.
unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn mmap(at: *mut c_void, len: usize, prot: c_int, flags: c_int, fd: c_int, offset: i64) -> *mut c_void;
    fn prctl(option: c_int, ...) -> c_int;
    fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
    safe fn __errno_location() -> *mut c_int;
}

/// The positions in the file of counts. `Counts` in `runner/scaling/disk.py` has the same order.
enum Counter {
    Fsync,
    Fdatasync,
    Syncfs,
    Connect,
    PthreadCreate,
}

type Counts = [AtomicU64; Counter::PthreadCreate as usize + 1];

struct State {
    flush_time: Duration,
    counts: &'static Counts,
    volume: Option<Mutex<Volume>>,
}

/// A disk with limits, which receives the same writes as a real device, including those of other processes.
///
/// The device's counters are read before and after each delayed call. New writes are taken to have arrived at
/// the previous reading. A call's own writes therefore start with the call, and writes that the kernel made
/// during a long pause have finished by its end.
struct Volume {
    stat: File,
    read_at: Instant,
    bytes: Limit,
    writes: Limit,
}

/// A queue that works through one of the device's counters at a fixed rate.
struct Limit {
    per_s: f64,
    total: u64,
    idle_at: Instant,
}

impl Volume {
    fn open(path: &Path) -> Self {
        let stat = File::open(path).expect("cannot open SLOW_DISK_STAT");
        let written = Written::read(&stat);
        let now = Instant::now();
        let limit = |name, total| {
            let per_s = number_variable(name).map_or(f64::INFINITY, |per_s| per_s as f64);
            assert!(per_s > 0.0, "{name} must not be 0");
            Limit { per_s, total, idle_at: now }
        };
        let bytes = limit("SLOW_DISK_BYTES_PER_S", written.bytes);
        let writes = limit("SLOW_DISK_WRITES_PER_S", written.writes);
        Self { stat, read_at: now, bytes, writes }
    }

    /// Queues the device's new writes, and returns the time at which all writes will have finished.
    fn update(&mut self) -> Instant {
        let written = Written::read(&self.stat);
        let arrived_at = mem::replace(&mut self.read_at, Instant::now());
        self.bytes.advance(written.bytes, arrived_at);
        self.writes.advance(written.writes, arrived_at);
        self.bytes.idle_at.max(self.writes.idle_at)
    }
}

impl Limit {
    fn advance(&mut self, total: u64, arrived_at: Instant) {
        // The count of writes is the difference of two counters, so it can fall for a moment.
        if total > self.total {
            let busy_time = Duration::from_secs_f64((total - self.total) as f64 / self.per_s);
            self.idle_at = self.idle_at.max(arrived_at) + busy_time;
            self.total = total;
        }
    }
}

/// The totals of a real device.
struct Written {
    bytes: u64,
    writes: u64,
}

impl Written {
    fn read(stat: &File) -> Self {
        let mut buffer = [0; 512];
        let len = stat.read_at(&mut buffer, 0).expect("cannot read SLOW_DISK_STAT");
        let text = String::from_utf8_lossy(&buffer[..len]);
        let counter = |position| {
            let number = text.split_whitespace().nth(position).and_then(|word| word.parse::<u64>().ok());
            number.expect("SLOW_DISK_STAT must name the `stat` file of a block device")
        };

        // Linux also counts a flush of the device's cache as a write.
        let writes = counter(STAT_WRITES).saturating_sub(counter(STAT_FLUSHES));
        Self { bytes: counter(STAT_WRITTEN_SECTORS) * SECTOR_BYTES, writes }
    }
}

static STATE: OnceLock<State> = OnceLock::new();

/// The files are opened before `main`, because the process may have no free descriptor at its first flush.
// SAFETY: the section holds pointers to functions that the loader calls, and this is such a pointer.
#[used]
#[unsafe(link_section = ".init_array")]
static INITIALIZE: extern "C" fn() = initialize;

/// Defines a function of libc that passes `$first` and a call of the original function to `$wrapper`.
macro_rules! intercept {
    (
        $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty,
        $symbol:literal,
        $wrapper:ident($first:expr)
    ) => {
        /// Replaces the function of libc that has this name.
        ///
        /// # Safety
        ///
        /// The arguments must be valid for that function.
        // SAFETY: the symbol is meant to replace libc's, and has the same signature.
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: OnceLock<Function> = OnceLock::new();
            // SAFETY: the function of libc has the same signature as its replacement.
            let find = || unsafe { mem::transmute::<*mut c_void, Function>(original($symbol)) };
            let function = ORIGINAL.get_or_init(find);

            // SAFETY: the caller's arguments are passed on unchanged.
            $wrapper($first, || unsafe { function($($argument),*) })
        }
    };
}

intercept!(fsync(fd: c_int) -> c_int, c"fsync", flush(Counter::Fsync));
intercept!(fdatasync(fd: c_int) -> c_int, c"fdatasync", flush(Counter::Fdatasync));
intercept!(syncfs(fd: c_int) -> c_int, c"syncfs", flush(Counter::Syncfs));
intercept!(pwrite(fd: c_int, bytes: *const c_void, len: usize, at: i64) -> isize, c"pwrite", write(fd));
intercept!(pwrite64(fd: c_int, bytes: *const c_void, len: usize, at: i64) -> isize, c"pwrite64", write(fd));
intercept!(pwritev(fd: c_int, slices: *const c_void, len: c_int, at: i64) -> isize, c"pwritev", write(fd));
intercept!(
    pwritev64(fd: c_int, slices: *const c_void, len: c_int, at: i64) -> isize,
    c"pwritev64",
    write(fd)
);
intercept!(
    connect(fd: c_int, address: *const c_void, len: u32) -> c_int,
    c"connect",
    count(Counter::Connect)
);
intercept!(
    pthread_create(
        id: *mut c_void,
        attributes: *const c_void,
        start: *const c_void,
        argument: *mut c_void,
    ) -> c_int,
    c"pthread_create",
    count(Counter::PthreadCreate)
);

extern "C" fn initialize() {
    STATE.get_or_init(|| {
        let flush_us = number_variable("SLOW_DISK_FLUSH_US").expect("SLOW_DISK_FLUSH_US must be set");
        let directory = env::var_os("SLOW_DISK_COUNTS").expect("SLOW_DISK_COUNTS must name a directory");
        let counts = map_counts(&Path::new(&directory).join(process::id().to_string()));
        let volume = env::var_os("SLOW_DISK_STAT").map(|path| Mutex::new(Volume::open(Path::new(&path))));
        State { flush_time: Duration::from_micros(flush_us), counts, volume }
    });
}

fn number_variable(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a whole number")))
}

fn map_counts(path: &Path) -> &'static Counts {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    let file = file.expect("cannot create the file of counts");
    let len = size_of::<Counts>();
    file.set_len(len as u64).expect("cannot extend the file of counts");

    // SAFETY: the kernel chooses the address, so the mapping replaces no other memory.
    let mapping = unsafe { mmap(ptr::null_mut(), len, PROT_READ_WRITE, MAP_SHARED, file.as_raw_fd(), 0) };
    assert!(mapping != MAP_FAILED, "cannot map the file of counts");
    // SAFETY: the mapping is aligned to a page, has the size of `Counts` and is never removed.
    unsafe { &*mapping.cast() }
}

fn original(name: &CStr) -> *mut c_void {
    // SAFETY: `name` ends with a zero byte and outlives the call.
    let function = unsafe { dlsym(RTLD_NEXT, name.as_ptr()) };
    assert!(!function.is_null(), "libc has no function {name:?}");
    function
}

fn count<T>(counter: Counter, call: impl FnOnce() -> T) -> T {
    if let Some(state) = STATE.get() {
        state.counts[counter as usize].fetch_add(1, Ordering::Relaxed);
    }
    call()
}

fn flush<T>(counter: Counter, call: impl FnOnce() -> T) -> T {
    count(counter, || delay(call))
}

fn write<T>(fd: c_int, call: impl FnOnce() -> T) -> T {
    let has_volume = STATE.get().is_some_and(|state| state.volume.is_some());
    if has_volume && is_direct(fd) { delay(call) } else { call() }
}

fn is_direct(fd: c_int) -> bool {
    // SAFETY: this command takes no further arguments.
    let flags = unsafe { fcntl(fd, F_GETFL) };
    flags != -1 && flags & O_DIRECT != 0
}

/// Runs a call, and then sleeps until the simulated disk would have completed it.
fn delay<T>(call: impl FnOnce() -> T) -> T {
    let Some(state) = STATE.get() else { return call() };
    let update_volume = || Some(state.volume.as_ref()?.lock().expect("a panic aborts the process").update());

    let started_at = Instant::now();
    update_volume();
    let result = call();
    // SAFETY: the pointer is that of this thread's `errno`.
    let errno = unsafe { *__errno_location() };

    // A volume replaces the real device's time. Without one, the flush time is added to it.
    let written_at = update_volume().map_or_else(Instant::now, |idle_at| idle_at.max(started_at));
    // By default, the kernel may extend a sleep by 50 microseconds. A slack of 0 restores that default.
    set_timer_slack(1);
    thread::sleep((written_at + state.flush_time).saturating_duration_since(Instant::now()));
    set_timer_slack(0);

    // SAFETY: the pointer is that of this thread's `errno`.
    unsafe { *__errno_location() = errno };
    result
}

fn set_timer_slack(slack_ns: c_ulong) {
    // SAFETY: this option takes one integer and no pointers.
    unsafe { prctl(PR_SET_TIMERSLACK, slack_ns) };
}
