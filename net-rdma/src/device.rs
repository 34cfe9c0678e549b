//! A device, its protection domain, and registered memory.

use crate::link::Span;
use crate::{Gid, RdmaError};
use rdma_sys as sys;
use reactor::Arena;
use std::cell::{Cell, RefCell};
use std::ffi::CStr;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::ptr::NonNull;
use std::rc::Rc;

/// How long the device waits for an acknowledgement, as verbs count it: 4.096 us times two to this power, 67 ms.
const ACK_TIMEOUT: u8 = 14;
/// The same under emulation: 4.3 s.
const EMULATED_ACK_TIMEOUT: u8 = 20;

/// Which device and which of its addresses.
#[derive(Clone, Debug)]
pub struct DeviceOptions {
    /// The device's name, such as `mlx5_0`; the first one when not given.
    pub name: Option<String>,
    /// The port, from 1.
    pub port: u8,
    /// The index in the port's GID table; chosen by `Gid::preference` when not given.
    pub gid_index: Option<u32>,
    /// Prefer the GID of this address, and the device that has it when none is named.
    pub address: Option<IpAddr>,
}

impl Default for DeviceOptions {
    fn default() -> Self {
        Self { name: None, port: 1, gid_index: None, address: None }
    }
}

/// An open device with a protection domain.
#[derive(Debug)]
pub struct Device {
    name: String,
    options: DeviceOptions,
    port: Cell<Port>,
    limits: Limits,
    ack_timeout: u8,
    context: NonNull<sys::ibv_context>,
    domain: NonNull<sys::ibv_pd>,
    /// Memory that the host program has lent, each a region of its own: some.
    lent: RefCell<Vec<Lent>>,
}

/// What a port is like, as far as it changes: it may be down when a process starts, or have its address
/// later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Port {
    active: bool,
    mtu: u8,
    /// Its address, and the address's place in the port's table.
    gid: Option<(u32, Gid)>,
}

impl Port {
    fn is_usable(&self) -> bool {
        self.active && self.gid.is_some()
    }

    /// The better of several devices: first that with the wanted address, then one that works now.
    fn rank(&self, wanted: Option<IpAddr>) -> (bool, bool) {
        let has = |address| self.gid.is_some_and(|(_, gid)| gid.ip() == address);
        (wanted.is_none_or(has), self.is_usable())
    }
}

/// Memory of the host program's.
#[derive(Debug)]
struct Lent {
    start: u64,
    len: u64,
    region: NonNull<sys::ibv_mr>,
}

/// What a device and its port can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Largest packet's payload, as the verbs number it: 1 is 256 bytes, 5 is 4096.
    pub mtu: u8,
    /// Entries of a completion queue.
    pub completions: u32,
    /// RDMA READs that one connection may have outstanding, in either direction.
    pub reads: u8,
}

/// The list of devices, freed when dropped.
struct List {
    first: NonNull<*mut sys::ibv_device>,
    len: usize,
}

impl List {
    fn get() -> Result<Self, RdmaError> {
        let mut len = 0;
        // SAFETY: `len` is valid to write to. Without a device or driver the list is null or empty.
        let first = unsafe { sys::ibv_get_device_list(&raw mut len) };
        let first = NonNull::new(first).ok_or(RdmaError::NoDevice)?;
        let list = Self { first, len: usize::try_from(len).unwrap_or(0) };
        if list.len == 0 { Err(RdmaError::NoDevice) } else { Ok(list) }
    }

    fn devices(&self) -> impl Iterator<Item = (String, NonNull<sys::ibv_device>)> + '_ {
        // SAFETY: the library promises `len` pointers, which live until the list is freed.
        let all = unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.len) };
        all.iter().filter_map(|device| NonNull::new(*device)).map(|device| {
            // SAFETY: a listed device has a name, a string that lives as long as the list.
            let name = unsafe { CStr::from_ptr(sys::ibv_get_device_name(device.as_ptr())) };
            (name.to_string_lossy().into_owned(), device)
        })
    }
}

impl Drop for List {
    fn drop(&mut self) {
        // SAFETY: came from `ibv_get_device_list` and is freed once. Opened devices outlive it.
        unsafe { sys::ibv_free_device_list(self.first.as_ptr()) }
    }
}

/// Closes the context when opening fails half-way.
struct Context(Option<NonNull<sys::ibv_context>>);

impl Drop for Context {
    fn drop(&mut self) {
        if let Some(context) = self.0 {
            // SAFETY: an open context of ours, on which nothing was made yet.
            unsafe { sys::ibv_close_device(context.as_ptr()) };
        }
    }
}

impl Device {
    /// Opens a device, chooses its GID and makes a protection domain. Of several devices the first that has
    /// the wanted address, or else the first that works. Its port may be down: RDMA is used when that is
    /// active. Limit: a process that starts before any device has its address stays with the device that was
    /// the best one then.
    pub fn open(options: &DeviceOptions) -> Result<Self, RdmaError> {
        let list = List::get()?;
        let wanted = |name: &str| options.name.as_deref().is_none_or(|wanted| wanted == name);
        let (mut best, mut failed) = (None::<Self>, None);
        let rank = |device: &Self| device.port.get().rank(options.address);
        for (name, device) in list.devices().filter(|(name, _)| wanted(name)) {
            match Self::open_one(name, device, options) {
                Ok(opened) if best.as_ref().is_none_or(|best| rank(&opened) > rank(best)) => {
                    best = Some(opened);
                }
                Ok(_) => {}
                Err(error) => failed = failed.or(Some(error)),
            }
            if best.as_ref().is_some_and(|best| rank(best) == (true, true)) {
                break;
            }
        }
        let none = || failed.unwrap_or(RdmaError::NoSuchDevice(options.name.clone().unwrap_or_default()));
        best.map(Self::announced).ok_or_else(none)
    }

    fn announced(self) -> Self {
        let (port, limits, (gid_index, gid)) = (self.port(), self.limits(), self.gid());
        if self.is_usable() {
            tracing::info!(device = %self.name, port, gid_index, %gid, ?limits, "RDMA device opened");
        } else {
            tracing::warn!(device = %self.name, port, "the RDMA port is not active; TCP is used until it is");
        }
        self
    }

    fn open_one(
        name: String,
        device: NonNull<sys::ibv_device>,
        options: &DeviceOptions,
    ) -> Result<Self, RdmaError> {
        // SAFETY: a listed device.
        let context = NonNull::new(unsafe { sys::ibv_open_device(device.as_ptr()) })
            .ok_or_else(|| RdmaError::Open { device: name.clone(), error: io::Error::last_os_error() })?;
        let mut guard = Context(Some(context));
        let port = look(context, &name, options)?;
        if port.active && port.gid.is_none() {
            return Err(RdmaError::NoGid { device: name, port: options.port });
        }
        let limits = limits(context, &name, port.mtu)?;
        // SAFETY: an open context.
        let domain = NonNull::new(unsafe { sys::ibv_alloc_pd(context.as_ptr()) })
            .ok_or_else(|| RdmaError::ProtectionDomain(io::Error::last_os_error()))?;
        guard.0 = None;
        let device = Self {
            name,
            options: options.clone(),
            port: Cell::new(port),
            limits,
            ack_timeout: ACK_TIMEOUT,
            context,
            domain,
            lent: RefCell::default(),
        };
        try_window(domain, &device.name)?;
        crate::events::unblock(&device)?;
        Ok(device)
    }

    /// For soft RoCE on emulated processors: waits seconds for an acknowledgement, so dead paths are noticed late. There
    /// acknowledgements are late whenever the host is busy, and a retransmission can break a connection (docs/operate/rdma.md).
    #[must_use]
    pub fn emulated(mut self) -> Self {
        self.ack_timeout = EMULATED_ACK_TIMEOUT;
        self
    }

    /// How long its queue pairs wait for an acknowledgement, as verbs count it.
    pub(crate) fn ack_timeout(&self) -> u8 {
        self.ack_timeout
    }

    /// The device's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The port in use, from 1.
    pub fn port(&self) -> u8 {
        self.options.port
    }

    /// The address in use and its index in the port's table; all zeroes while the port has none.
    pub fn gid(&self) -> (u32, Gid) {
        self.port.get().gid.unwrap_or((0, Gid([0; 16])))
    }

    /// What it can do.
    pub fn limits(&self) -> Limits {
        Limits { mtu: self.port.get().mtu, ..self.limits }
    }

    /// Whether its port was active and had an address when it was last looked at.
    pub(crate) fn is_usable(&self) -> bool {
        self.port.get().is_usable()
    }

    /// Looks at its port again, whose address and packet size may have changed. True when it can be used.
    pub(crate) fn look(&self) -> bool {
        let asleep = Port { active: false, ..self.port.get() };
        // It may be down for ever, and its table of addresses is long.
        let active =
            port_attr(self.context, &self.name, self.options.port).is_ok_and(|attr| is_active(&attr));
        let port = if active { look(self.context, &self.name, &self.options).ok() } else { None };
        self.port.set(port.unwrap_or(asleep));
        self.is_usable()
    }

    /// Registers memory of the host program's, which keeps it until `take_back`.
    pub(crate) fn lend(&self, start: NonNull<u8>, len: usize) -> io::Result<()> {
        let region =
            NonNull::new(register(self, start.as_ptr(), len)).ok_or_else(io::Error::last_os_error)?;
        self.lent.borrow_mut().push(Lent { start: start.as_ptr() as u64, len: len as u64, region });
        Ok(())
    }

    /// Forgets it. No work request and no window may refer to it.
    pub(crate) fn take_back(&self, start: u64) {
        self.lent.borrow_mut().retain(|lent| {
            if lent.start == start {
                // SAFETY: ours, and released once.
                has_let_go("lent memory", unsafe { sys::ibv_dereg_mr(lent.region.as_ptr()) });
            }
            lent.start != start
        });
    }

    /// Everything that is lent.
    pub(crate) fn lent(&self) -> Vec<Range<u64>> {
        self.lent.borrow().iter().map(|lent| lent.start..lent.start + lent.len).collect()
    }

    /// The region of lent memory that a span lies in.
    pub(crate) fn lent_region(&self, span: Span) -> Option<NonNull<sys::ibv_mr>> {
        let all = self.lent.borrow();
        let found = all.iter().find(|lent| within(span, lent.start, lent.len));
        found.map(|lent| lent.region)
    }

    pub(crate) fn context(&self) -> NonNull<sys::ibv_context> {
        self.context
    }

    pub(crate) fn domain(&self) -> NonNull<sys::ibv_pd> {
        self.domain
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: all are ours, and whatever else was made of them holds the device, so none of it is left.
        unsafe {
            for lent in self.lent.get_mut() {
                sys::ibv_dereg_mr(lent.region.as_ptr());
            }
            sys::ibv_dealloc_pd(self.domain.as_ptr());
            sys::ibv_close_device(self.context.as_ptr());
        }
    }
}

/// Registered memory: the arena of a core. The peer can reach it only through windows (see `QueuePair`).
pub struct Region {
    region: NonNull<sys::ibv_mr>,
    arena: Arena,
    _device: Rc<Device>,
}

impl Region {
    /// Registers all of `arena`, for the device to read from and write to.
    pub fn of(device: &Rc<Device>, arena: &Arena) -> Result<Self, RdmaError> {
        let (base, bytes) = arena.region();
        match NonNull::new(register(device, base, bytes)) {
            Some(region) => Ok(Self { region, arena: arena.clone(), _device: device.clone() }),
            None => Err(RdmaError::Register { bytes, error: io::Error::last_os_error() }),
        }
    }

    pub(crate) fn as_ptr(&self) -> *mut sys::ibv_mr {
        self.region.as_ptr()
    }

    /// Whether a span lies in it.
    pub(crate) fn holds(&self, span: Span) -> bool {
        let (base, bytes) = self.arena.region();
        within(span, base as u64, bytes as u64)
    }
}

fn within(span: Span, start: u64, len: u64) -> bool {
    span.addr >= start && span.addr - start + u64::from(span.len) <= len
}

/// Whether what was made on a device is no more, by what the call that ends it returned. The kernel itself
/// ends what belongs to a device that is gone, and says `EIO`. In any other case the device may still use
/// what it was given.
pub(crate) fn has_let_go(what: &'static str, errno: i32) -> bool {
    let gone = matches!(errno, 0 | libc::EIO);
    if !gone {
        let error = io::Error::from_raw_os_error(errno);
        tracing::error!(what, %error, "the RDMA device does not let go of what it was given");
    }
    gone
}

/// A region for the device to read and write; for the peer, only through windows. Whoever asks keeps the memory.
fn register(device: &Device, base: *mut u8, bytes: usize) -> *mut sys::ibv_mr {
    let flags = [sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE, sys::ibv_access_flags::IBV_ACCESS_MW_BIND];
    let access = flags.iter().fold(0, |all, flag| all | flag.0 as i32);
    // SAFETY: a live domain; the kernel checks that the memory is this process's.
    unsafe { sys::ibv_reg_mr(device.domain.as_ptr(), base.cast(), bytes, access) }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: ours, and released once; the arena is still alive.
        if !has_let_go("memory region", unsafe { sys::ibv_dereg_mr(self.region.as_ptr()) }) {
            std::mem::forget(self.arena.clone());
        }
    }
}

/// What the port is like now.
fn look(context: NonNull<sys::ibv_context>, name: &str, options: &DeviceOptions) -> Result<Port, RdmaError> {
    let attr = port_attr(context, name, options.port)?;
    demand_roce(&attr, name, options.port)?;
    let entries = u32::try_from(attr.gid_tbl_len).unwrap_or(0);
    let gid = match options.gid_index {
        Some(index) => read_gid(context, options.port, index).map(|gid| (index, gid)),
        None => choose(context, name, options, entries),
    };
    let active = is_active(&attr);
    Ok(Port { active, mtu: u8::try_from(attr.active_mtu).unwrap_or(1), gid })
}

/// A port's link layer, as the verbs number it. All others mean InfiniBand.
const LINK_LAYER_ETHERNET: u8 = 2;

fn demand_roce(attr: &sys::ibv_port_attr, name: &str, port: u8) -> Result<(), RdmaError> {
    match attr.link_layer {
        LINK_LAYER_ETHERNET => Ok(()),
        _ => Err(RdmaError::InfiniBand { device: name.to_owned(), port }),
    }
}

/// Allocates one memory window: some drivers have the capability flag and not the call.
fn try_window(domain: NonNull<sys::ibv_pd>, name: &str) -> Result<(), RdmaError> {
    // SAFETY: a live domain.
    let window = unsafe { sys::ibv_alloc_mw(domain.as_ptr(), sys::ibv_mw_type::IBV_MW_TYPE_2) };
    let refused = || RdmaError::WindowRefused { error: io::Error::last_os_error(), device: name.to_owned() };
    let window = window.and_then(NonNull::new).ok_or_else(refused)?;
    // SAFETY: ours, never bound, and released once.
    has_let_go("memory window", unsafe { sys::ibv_dealloc_mw(window.as_ptr()) });
    Ok(())
}

fn is_active(port: &sys::ibv_port_attr) -> bool {
    port.state == sys::ibv_port_state::IBV_PORT_ACTIVE
}

/// A port's attributes.
fn port_attr(
    context: NonNull<sys::ibv_context>,
    name: &str,
    port: u8,
) -> Result<sys::ibv_port_attr, RdmaError> {
    // SAFETY: the structure is plain data, for which zero bytes are a valid value.
    let mut attr: sys::ibv_port_attr = unsafe { std::mem::zeroed() };
    // SAFETY: an open context; the library fills the older, shorter form of the structure here.
    match unsafe { sys::ibv_query_port(context.as_ptr(), port, (&raw mut attr).cast()) } {
        0 => Ok(attr),
        _ => Err(RdmaError::NoPort { device: name.to_owned(), port }),
    }
}

/// Reads a peer may have outstanding: more than a connection fetches at once gains nothing.
const READS_MAX: i32 = 16;

/// What the device can do; an error when it lacks what the safety of the peers' memory rests on.
fn limits(context: NonNull<sys::ibv_context>, name: &str, mtu: u8) -> Result<Limits, RdmaError> {
    // SAFETY: the structure is plain data, for which zero bytes are a valid value.
    let mut attr: sys::ibv_device_attr = unsafe { std::mem::zeroed() };
    // SAFETY: an open context and a structure to write to.
    if unsafe { sys::ibv_query_device(context.as_ptr(), &raw mut attr) } != 0 {
        return Err(RdmaError::Open { device: name.to_owned(), error: io::Error::last_os_error() });
    }
    let windows = sys::ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2A.0
        | sys::ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2B.0;
    if attr.device_cap_flags & windows == 0 {
        return Err(RdmaError::NoWindows(name.to_owned()));
    }
    let reads = attr.max_qp_rd_atom.min(attr.max_qp_init_rd_atom).clamp(1, READS_MAX);
    Ok(Limits { mtu, completions: u32::try_from(attr.max_cqe).unwrap_or(0), reads: reads as u8 })
}

fn read_gid(context: NonNull<sys::ibv_context>, port: u8, index: u32) -> Option<Gid> {
    // SAFETY: the union is plain data, for which zero bytes are a valid value.
    let mut gid: sys::ibv_gid = unsafe { std::mem::zeroed() };
    // SAFETY: an open context and a union to write to; a wrong index is reported.
    let read = unsafe { sys::ibv_query_gid(context.as_ptr(), port, index as i32, &raw mut gid) };
    // SAFETY: every bit pattern is valid for the union's bytes.
    let gid = Gid(unsafe { gid.raw });
    (read == 0 && gid.0 != [0; 16]).then_some(gid)
}

/// The best entry of the GID table; when one of them is the wanted address, that one.
fn choose(
    context: NonNull<sys::ibv_context>,
    name: &str,
    options: &DeviceOptions,
    entries: u32,
) -> Option<(u32, Gid)> {
    let port = options.port;
    let rated = (0..entries).filter_map(|index| {
        let gid = read_gid(context, port, index)?;
        let path = format!("/sys/class/infiniband/{name}/ports/{port}/gid_attrs/types/{index}");
        let v2 = std::fs::read_to_string(path).is_ok_and(|kind| kind.trim() == "RoCE v2");
        let wanted = v2 && options.address == Some(gid.ip());
        Some(((wanted, gid.preference(v2)?), index, gid))
    });
    // The lowest index among the best.
    rated
        .max_by_key(|(rank, index, _)| (*rank, std::cmp::Reverse(*index)))
        .map(|(_, index, gid)| (index, gid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_is_down_is_opened_when_none_is_better() {
        let address: IpAddr = "10.0.0.1".parse().unwrap();
        let gid = Gid(std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped().octets());
        let port = |active, gid| Port { active, mtu: 3, gid };
        let best_first = [
            port(true, Some((1, gid))),
            port(false, Some((1, gid))),
            port(true, Some((0, Gid([7; 16])))),
            port(false, None),
        ];
        assert!(best_first.windows(2).all(|w| w[0].rank(Some(address)) > w[1].rank(Some(address))));
        // Without a wanted address what works comes first.
        assert!(best_first[2].rank(None) > best_first[1].rank(None));
        assert_eq!(best_first.map(|port| port.is_usable()), [true, false, true, false]);
    }

    #[test]
    fn a_device_has_let_go_when_it_says_so_or_is_gone() {
        assert!(has_let_go("test", 0) && has_let_go("test", libc::EIO));
        assert!(!has_let_go("test", libc::EBUSY) && !has_let_go("test", libc::ENOMEM));
    }

    #[test]
    fn a_machine_without_the_device_says_so() {
        let options = DeviceOptions { name: Some("no-such-device".to_owned()), ..Default::default() };
        let error = Device::open(&options).unwrap_err();
        assert!(matches!(error, RdmaError::NoDevice | RdmaError::NoSuchDevice(_)), "{error}");
    }

    #[test]
    fn a_driver_that_gives_no_window_is_refused_with_its_reason() {
        extern "C" fn unsupported(_: *mut sys::ibv_pd, _: sys::ibv_mw_type::Type) -> *mut sys::ibv_mw {
            // SAFETY: this thread's own errno.
            unsafe { *libc::__errno_location() = libc::EOPNOTSUPP };
            std::ptr::null_mut()
        }
        // SAFETY: both are plain data, for which zero bytes are a valid value.
        let (mut context, mut domain): (sys::ibv_context, sys::ibv_pd) = unsafe { std::mem::zeroed() };
        context.ops.alloc_mw = Some(unsupported);
        domain.context = &raw mut context;
        let said = try_window(NonNull::from(&mut domain), "bnxt_re0").unwrap_err().to_string();
        assert!(said.contains("bnxt_re0") && said.contains("not supported"), "{said}");
    }

    #[test]
    fn an_infiniband_port_is_refused() {
        let refused = [0, 1, 2].map(|link_layer| {
            // SAFETY: plain data, for which zero bytes are a valid value.
            let attr = sys::ibv_port_attr { link_layer, ..unsafe { std::mem::zeroed() } };
            matches!(demand_roce(&attr, "mlx5_0", 1), Err(RdmaError::InfiniBand { .. }))
        });
        assert_eq!(refused, [true, true, false]);
    }
}
