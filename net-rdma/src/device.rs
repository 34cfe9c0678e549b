//! A device, its protection domain, and registered memory.

use crate::closed::ClosedDevices;
use crate::gid::{GidEntry, GidRank, SourceAddresses};
use crate::link::Span;
use crate::settings::{DeviceSelector, Disabled};
use crate::sizing::EARLY_DEVICES_MAX;
use crate::{Gid, RdmaError};
use rdma_sys as sys;
use reactor::Arena;
use reactor::backend::whole_files::read_system_text;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::ffi::CStr;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::fd::RawFd;
use std::ptr::NonNull;
use std::rc::Rc;

/// How long the device waits for an acknowledgement, as verbs count it: 4.096 us times two to this power, 134 ms. Firmware may
/// wait longer, so dead paths are found by `AckWatchdog`.
const ACK_TIMEOUT: u8 = 15;
/// The same under emulation: 4.3 s.
const EMULATED_ACK_TIMEOUT: u8 = 20;

/// Which devices, and how they are used.
#[derive(Clone, Debug, Default)]
pub struct DeviceOptions {
    /// The devices to choose from; all of them when empty.
    pub selectors: Vec<DeviceSelector>,
    /// The address to prefer where a connection's own is not a GID.
    pub address: Option<IpAddr>,
    /// The traffic class. Without one, a connection has that of the side that accepted it.
    pub traffic_class: Option<u8>,
    /// What is not used even if the device has it.
    pub disabled: Disabled,
}

/// The devices that connections may use.
#[derive(Debug, Default)]
pub struct Devices {
    /// The best one first.
    pub(crate) open: Vec<Device>,
    pub(crate) closed: ClosedDevices,
}

impl From<Device> for Devices {
    fn from(device: Device) -> Self {
        Self { open: vec![device], closed: ClosedDevices::default() }
    }
}

/// An open device with a protection domain.
#[derive(Debug)]
pub struct Device {
    selector: DeviceSelector,
    options: DeviceOptions,
    port: RefCell<Port>,
    limits: DeviceLimits,
    ack_timeout: u8,
    is_software: bool,
    context: NonNull<sys::ibv_context>,
    domain: NonNull<sys::ibv_pd>,
    /// Memory that the host program has lent, each range in a region of its own. There are few.
    lent: RefCell<Vec<LentRegion>>,
}

/// What a port is like, as far as it changes: it may be down when a process starts, or have its address
/// later.
#[derive(Debug)]
struct Port {
    active: bool,
    mtu: u8,
    gids: Vec<GidEntry>,
}

/// Memory of the host program's.
#[derive(Debug)]
struct LentRegion {
    start: u64,
    len: u64,
    region: NonNull<sys::ibv_mr>,
}

/// What a device and its port can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceLimits {
    /// Largest packet's payload, as the verbs number it: 1 is 256 bytes, 5 is 4096.
    pub mtu: u8,
    /// Entries of a completion queue.
    pub completions: u32,
    /// RDMA READs that one connection may have outstanding, in either direction.
    pub reads: u8,
    /// Entries of a shared receive queue; zero if it has none.
    pub shared_receives: u32,
    /// It has memory windows of type 2.
    pub has_windows: bool,
}

/// The list of devices, freed when dropped.
struct VerbsDeviceList {
    first: NonNull<*mut sys::ibv_device>,
    len: usize,
}

impl VerbsDeviceList {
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

impl Drop for VerbsDeviceList {
    fn drop(&mut self) {
        // SAFETY: came from `ibv_get_device_list` and is freed once. Opened devices outlive it.
        unsafe { sys::ibv_free_device_list(self.first.as_ptr()) }
    }
}

/// Closes the context when opening fails half-way.
struct ContextGuard(Option<NonNull<sys::ibv_context>>);

impl Drop for ContextGuard {
    fn drop(&mut self) {
        if let Some(context) = self.0 {
            // SAFETY: an open context of ours, on which nothing was made yet.
            unsafe { sys::ibv_close_device(context.as_ptr()) };
        }
    }
}

impl Device {
    /// Finds the devices that connections may use, and keeps the best ones open. There is at least one. Their ports may be down: RDMA is
    /// used when they are active.
    pub fn open_all(options: &DeviceOptions) -> Result<Devices, RdmaError> {
        Self::open_among(&VerbsDeviceList::get()?, options)
    }

    fn open_among(list: &VerbsDeviceList, options: &DeviceOptions) -> Result<Devices, RdmaError> {
        let mut selectors = options.selectors.clone();
        if selectors.is_empty() {
            selectors.extend(list.devices().map(|(name, _)| DeviceSelector::named(name)));
        }

        let mut devices = Vec::new();
        let mut closed = Vec::new();
        let mut first_error = None;
        for selector in selectors {
            match Self::open_listed(list, selector, options) {
                Ok(device) => devices.push(device),
                Err(error) => {
                    tracing::info!(%error, "an RDMA device is left out");
                    first_error.get_or_insert(error);
                }
            }
            devices.sort_by_key(|device| Reverse(device.select_gid(None, None).map(|(rank, _)| rank)));
            if devices.len() > EARLY_DEVICES_MAX {
                closed.extend(devices.pop().map(|worst| worst.selector.clone()));
            }
        }

        let best = devices.first().ok_or_else(|| first_error.unwrap_or(RdmaError::NoDevice))?;
        if !best.is_usable() {
            tracing::warn!(
                device = best.name(),
                port = best.port(),
                "the RDMA port is not active; TCP is used until it is"
            );
        }
        Ok(Devices { open: devices, closed: ClosedDevices::new(closed, options.clone()) })
    }

    /// Opens the best device.
    pub fn open(options: &DeviceOptions) -> Result<Self, RdmaError> {
        Self::open_all(options)?.open.into_iter().next().ok_or(RdmaError::NoDevice)
    }

    /// Opens one device by its name.
    pub(crate) fn open_selected(
        selector: DeviceSelector,
        options: &DeviceOptions,
    ) -> Result<Self, RdmaError> {
        Self::open_listed(&VerbsDeviceList::get()?, selector, options)
    }

    fn open_listed(
        list: &VerbsDeviceList,
        selector: DeviceSelector,
        options: &DeviceOptions,
    ) -> Result<Self, RdmaError> {
        let Some((name, device)) = list.devices().find(|(name, _)| *name == selector.name) else {
            return Err(RdmaError::NoSuchDevice(selector.name));
        };

        // SAFETY: a listed device.
        if unsafe { device.as_ref().transport_type } == sys::ibv_transport_type::IBV_TRANSPORT_IWARP {
            return Err(RdmaError::IWarp(name));
        }

        // SAFETY: a listed device.
        let context = NonNull::new(unsafe { sys::ibv_open_device(device.as_ptr()) })
            .ok_or_else(|| RdmaError::Open { device: name.clone(), error: io::Error::last_os_error() })?;
        let mut guard = ContextGuard(Some(context));

        let port = query_port(context, &selector)?;
        if port.active && port.gids.is_empty() {
            return Err(RdmaError::NoGid { device: name, port: selector.port });
        }

        let mut limits = query_limits(context, &name, port.mtu, options.disabled)?;
        // SAFETY: an open context.
        let domain = NonNull::new(unsafe { sys::ibv_alloc_pd(context.as_ptr()) })
            .ok_or_else(|| RdmaError::ProtectionDomain(io::Error::last_os_error()))?;
        guard.0 = None;
        limits.has_windows = limits.has_windows && probe_window_support(domain);

        let device = Self {
            selector,
            options: options.clone(),
            port: RefCell::new(port),
            limits,
            ack_timeout: ACK_TIMEOUT,
            // Only such a device names a network interface as its parent.
            is_software: std::path::Path::new(&format!("/sys/class/infiniband/{name}/parent")).exists(),
            context,
            domain,
            lent: RefCell::default(),
        };
        device.unblock_events()?;
        Ok(device)
    }

    /// The descriptor of its asynchronous events.
    pub(crate) fn events_fd(&self) -> RawFd {
        // SAFETY: an open context.
        unsafe { self.context.as_ref().async_fd }
    }

    fn unblock_events(&self) -> Result<(), RdmaError> {
        let fd = self.events_fd();
        // SAFETY: plain system calls on a descriptor that the open context owns.
        let done =
            unsafe { libc::fcntl(fd, libc::F_SETFL, libc::fcntl(fd, libc::F_GETFL) | libc::O_NONBLOCK) };
        if done == 0 { Ok(()) } else { Err(RdmaError::last("channel for events")) }
    }

    /// For soft RoCE on emulated processors: waits seconds for an acknowledgement, so dead paths are noticed late. There
    /// acknowledgements are late whenever the host is busy, and a retransmission can break a connection (docs/operate/rdma.md).
    #[must_use]
    pub fn emulated(mut self) -> Self {
        self.ack_timeout = EMULATED_ACK_TIMEOUT;
        self
    }

    /// Soft RoCE acknowledges on a CPU, so its delays say nothing of the network.
    pub(crate) fn is_software(&self) -> bool {
        self.is_software
    }

    pub(crate) fn is_emulated(&self) -> bool {
        self.ack_timeout == EMULATED_ACK_TIMEOUT
    }

    pub(crate) fn traffic_class(&self) -> Option<u8> {
        self.options.traffic_class
    }

    /// How long its queue pairs wait for an acknowledgement, as verbs count it.
    pub(crate) fn ack_timeout(&self) -> u8 {
        self.ack_timeout
    }

    /// The device's name.
    pub fn name(&self) -> &str {
        &self.selector.name
    }

    /// The port in use, from 1.
    pub fn port(&self) -> u8 {
        self.selector.port
    }

    /// The GID that is used where the route names none.
    pub fn gid(&self) -> Option<GidEntry> {
        self.select_gid(None, None).map(|(_, entry)| entry)
    }

    /// The addresses that its port had when it was last active.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.port.borrow().gids.iter().map(|entry| entry.gid.ip()).collect()
    }

    /// The best GID for a connection between these addresses: the first one among equals.
    pub(crate) fn select_gid(
        &self,
        local: Option<IpAddr>,
        remote: Option<IpAddr>,
    ) -> Option<(GidRank, GidEntry)> {
        let source = SourceAddresses::of(local, remote, self.options.address);
        let port = self.port.borrow();
        port.gids
            .iter()
            .map(|entry| (source.rank(*entry, port.active), *entry))
            .min_by_key(|(rank, _)| Reverse(*rank))
    }

    /// Whether the administrator has chosen it.
    pub(crate) fn is_named(&self) -> bool {
        !self.options.selectors.is_empty()
    }

    /// What it can do.
    pub fn limits(&self) -> DeviceLimits {
        DeviceLimits { mtu: self.port.borrow().mtu, ..self.limits }
    }

    /// Whether its port was active and had an address when it was last queried.
    pub(crate) fn is_usable(&self) -> bool {
        let port = self.port.borrow();
        port.active && !port.gids.is_empty()
    }

    /// Its port is down. It keeps its GIDs, so that their connections wait for it.
    pub(crate) fn mark_down(&self) {
        self.port.borrow_mut().active = false;
    }

    /// Queries its port again, whose address and packet size may have changed. Returns whether it is usable.
    pub(crate) fn refresh_port(&self) -> bool {
        // The long table of GIDs is read only for an active port: this one may stay down for ever.
        let active = port_attr(self.context, self.name(), self.port()).is_ok_and(|attr| is_active(&attr));
        match active.then(|| query_port(self.context, &self.selector)) {
            Some(Ok(port)) => *self.port.borrow_mut() = port,
            _ => self.mark_down(),
        }
        self.is_usable()
    }

    /// Registers memory of the host program's, which keeps it until `take_back`.
    pub(crate) fn lend(&self, range: &Range<u64>) -> io::Result<()> {
        let start = range.start;
        let len = range.end - start;
        let region = NonNull::new(register(self, start as *mut u8, len as usize))
            .ok_or_else(io::Error::last_os_error)?;
        self.lent.borrow_mut().push(LentRegion { start, len, region });
        Ok(())
    }

    /// Deregisters lent memory. No work request and no window may refer to it.
    pub(crate) fn take_back(&self, start: u64) {
        self.lent.borrow_mut().retain(|lent| {
            if lent.start == start {
                // SAFETY: ours, and released once.
                check_released("lent memory", unsafe { sys::ibv_dereg_mr(lent.region.as_ptr()) });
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

/// Whether a verb that destroys a resource has released it, by its result. The kernel itself destroys what belongs to a removed
/// device, and returns `EIO`. After any other error, which is logged, the device may still use the memory.
pub(crate) fn check_released(what: &'static str, errno: i32) -> bool {
    let gone = matches!(errno, 0 | libc::EIO);
    if !gone {
        let error = io::Error::from_raw_os_error(errno);
        tracing::error!(what, %error, "the RDMA device does not let go of what it was given");
    }
    gone
}

/// A region for the device to read and write; for the peer, only through windows. Whoever asks keeps the memory.
fn register(device: &Device, base: *mut u8, bytes: usize) -> *mut sys::ibv_mr {
    let mut access = sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE.0;
    if device.limits.has_windows {
        access |= sys::ibv_access_flags::IBV_ACCESS_MW_BIND.0;
    }
    // An optional flag: this form of the call drops it where the kernel does not know it, and drivers may ignore it.
    if !device.options.disabled.relaxed_ordering {
        access |= sys::ibv_access_flags::IBV_ACCESS_RELAXED_ORDERING.0;
    }
    // SAFETY: a live domain; the kernel checks that the memory is this process's.
    unsafe { sys::ibv_reg_mr_iova2(device.domain.as_ptr(), base.cast(), bytes, base as u64, access) }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: ours, and released once; the arena is still alive.
        if !check_released("memory region", unsafe { sys::ibv_dereg_mr(self.region.as_ptr()) }) {
            std::mem::forget(self.arena.clone());
        }
    }
}

/// What the port is like now.
fn query_port(context: NonNull<sys::ibv_context>, selector: &DeviceSelector) -> Result<Port, RdmaError> {
    let attr = port_attr(context, &selector.name, selector.port)?;
    require_roce(&attr, &selector.name, selector.port)?;

    let gids = (0..=u8::MAX)
        .take(usize::try_from(attr.gid_tbl_len).unwrap_or(0))
        .filter(|index| selector.gid_index.is_none_or(|wanted| wanted == *index))
        .filter_map(|index| read_gid(context, selector, index))
        .collect();
    Ok(Port { active: is_active(&attr), mtu: u8::try_from(attr.active_mtu).unwrap_or(1), gids })
}

/// A port's link layer, as the verbs number it. All others mean InfiniBand.
const LINK_LAYER_ETHERNET: u8 = 2;

fn require_roce(attr: &sys::ibv_port_attr, name: &str, port: u8) -> Result<(), RdmaError> {
    match attr.link_layer {
        LINK_LAYER_ETHERNET => Ok(()),
        _ => Err(RdmaError::InfiniBand { device: name.to_owned(), port }),
    }
}

/// Allocates one memory window: some drivers have the capability flag and not the call.
fn probe_window_support(domain: NonNull<sys::ibv_pd>) -> bool {
    // SAFETY: a live domain.
    let window = unsafe { sys::ibv_alloc_mw(domain.as_ptr(), sys::ibv_mw_type::IBV_MW_TYPE_2) };
    let Some(window) = window.and_then(NonNull::new) else { return false };
    // SAFETY: ours, never bound, and released once.
    check_released("memory window", unsafe { sys::ibv_dealloc_mw(window.as_ptr()) })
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

/// Pieces of a message: head and payload.
pub(crate) const PIECES: usize = 2;

/// What the device says that it can do, without what is disabled.
fn query_limits(
    context: NonNull<sys::ibv_context>,
    name: &str,
    mtu: u8,
    disabled: Disabled,
) -> Result<DeviceLimits, RdmaError> {
    // SAFETY: the structure is plain data, for which zero bytes are a valid value.
    let mut attr: sys::ibv_device_attr = unsafe { std::mem::zeroed() };
    // SAFETY: an open context and a structure to write to.
    if unsafe { sys::ibv_query_device(context.as_ptr(), &raw mut attr) } != 0 {
        return Err(RdmaError::Open { device: name.to_owned(), error: io::Error::last_os_error() });
    }

    let windows = sys::ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2A.0
        | sys::ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2B.0;
    let has_srq = attr.max_srq > 0 && attr.max_srq_sge >= PIECES as i32 && !disabled.srq;
    let reads = attr.max_qp_rd_atom.min(attr.max_qp_init_rd_atom).clamp(1, READS_MAX);
    Ok(DeviceLimits {
        mtu,
        completions: u32::try_from(attr.max_cqe).unwrap_or(0),
        reads: reads as u8,
        shared_receives: if has_srq { u32::try_from(attr.max_srq_wr).unwrap_or(0) } else { 0 },
        has_windows: attr.device_cap_flags & windows != 0 && !disabled.windows,
    })
}

fn read_gid(context: NonNull<sys::ibv_context>, selector: &DeviceSelector, index: u8) -> Option<GidEntry> {
    let DeviceSelector { name, port, .. } = selector;
    // SAFETY: the union is plain data, for which zero bytes are a valid value.
    let mut gid: sys::ibv_gid = unsafe { std::mem::zeroed() };
    // SAFETY: an open context and a union to write to; a wrong index is reported.
    let read = unsafe { sys::ibv_query_gid(context.as_ptr(), *port, index.into(), &raw mut gid) };
    // SAFETY: every bit pattern is valid for the union's bytes.
    let gid = Gid(unsafe { gid.raw });
    if read != 0 || gid.is_zero() {
        return None;
    }

    let path = format!("/sys/class/infiniband/{name}/ports/{port}/gid_attrs/types/{index}");
    let is_roce_v2 = read_system_text(path).is_ok_and(|kind| kind.trim() == "RoCE v2");
    Some(GidEntry { index, gid, is_roce_v2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_has_let_go_when_it_says_so_or_is_gone() {
        assert!(check_released("test", 0) && check_released("test", libc::EIO));
        assert!(!check_released("test", libc::EBUSY) && !check_released("test", libc::ENOMEM));
    }

    #[test]
    fn a_machine_without_the_device_says_so() {
        let options =
            DeviceOptions { selectors: vec!["no-such-device".parse().unwrap()], ..Default::default() };
        let error = Device::open(&options).unwrap_err();
        assert!(matches!(error, RdmaError::NoDevice | RdmaError::NoSuchDevice(_)), "{error}");
    }

    #[test]
    fn a_driver_that_gives_no_window_is_found_out() {
        extern "C" fn unsupported(_: *mut sys::ibv_pd, _: sys::ibv_mw_type::Type) -> *mut sys::ibv_mw {
            // SAFETY: this thread's own errno.
            unsafe { *libc::__errno_location() = libc::EOPNOTSUPP };
            std::ptr::null_mut()
        }
        // SAFETY: both are plain data, for which zero bytes are a valid value.
        let (mut context, mut domain): (sys::ibv_context, sys::ibv_pd) = unsafe { std::mem::zeroed() };
        context.ops.alloc_mw = Some(unsupported);
        domain.context = &raw mut context;
        assert!(!probe_window_support(NonNull::from(&mut domain)));
    }

    /// Debian's kernels have no soft iWARP, so the card is only an entry in a list. The library cannot open that.
    #[test]
    fn an_iwarp_card_is_left_out_unopened_even_if_it_is_named() {
        // SAFETY: plain data, for which zero bytes are a valid value.
        let mut card: sys::ibv_device = unsafe { std::mem::zeroed() };
        card.transport_type = sys::ibv_transport_type::IBV_TRANSPORT_IWARP;
        card.name.iter_mut().zip(b"irdma0").for_each(|(place, letter)| *place = *letter as libc::c_char);
        let mut entry = &raw mut card;
        let list = std::mem::ManuallyDrop::new(VerbsDeviceList { first: NonNull::from(&mut entry), len: 1 });

        for selectors in [vec![], vec!["irdma0".parse().unwrap()]] {
            let error =
                Device::open_among(&list, &DeviceOptions { selectors, ..Default::default() }).unwrap_err();
            assert!(matches!(&error, RdmaError::IWarp(name) if name == "irdma0"), "{error}");
        }
    }

    #[test]
    fn an_infiniband_port_is_refused() {
        let refused = [0, 1, 2].map(|link_layer| {
            // SAFETY: plain data, for which zero bytes are a valid value.
            let attr = sys::ibv_port_attr { link_layer, ..unsafe { std::mem::zeroed() } };
            matches!(require_roce(&attr, "mlx5_0", 1), Err(RdmaError::InfiniBand { .. }))
        });
        assert_eq!(refused, [true, true, false]);
    }
}
