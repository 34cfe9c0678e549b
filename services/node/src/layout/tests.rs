//! Layouts of described hosts.

use super::*;

/// With SMT, and numbered as most servers are: the first threads of all cores, socket by socket, and then their siblings.
pub(crate) fn machine(sockets: usize, cores_each: usize) -> Processors {
    let cores = sockets * cores_each;
    let cpu = |number| LogicalCpu {
        physical_core: number % cores,
        numa_node: Some(NumaNode(number % cores / cores_each)),
    };
    let allowed = Vec::from_iter(0..2 * cores);
    Processors {
        online: allowed.iter().map(|number| (*number, cpu(*number))).collect(),
        allowed,
        quota: None,
    }
}

/// An SSD on each of these NUMA nodes.
pub(crate) fn ssds(nodes: &[usize]) -> Vec<Drive> {
    nodes.iter().map(|node| Drive { numa_node: Some(NumaNode(*node)), ..Drive::UNKNOWN }).collect()
}

fn cpus(settings: CoreSettings<'_>, processors: &Processors, drives: &[Drive]) -> Vec<Cpu> {
    Layout::plan(settings, processors, drives).cores().iter().map(|core| core.cpu).collect()
}

const DEFAULT: CoreSettings<'_> = CoreSettings { cores: None, cpus: None };

#[test]
fn a_laptop_gives_one_core_and_pins_none_for_files() {
    let file = Drive { medium: Medium::File, ..Drive::UNKNOWN };
    assert_eq!(cpus(DEFAULT, &machine(1, 4), &ssds(&[0])), [Cpu::Pinned(1)]);
    assert_eq!(cpus(DEFAULT, &machine(1, 4), &[file]), [Cpu::Floating]);
    assert_eq!(cpus(DEFAULT, &machine(1, 4), &[file; 9]), [Cpu::Floating; 3]);
    assert_eq!(cpus(DEFAULT, &machine(1, 4), &[]), [Cpu::Floating]);
    assert_eq!(cpus(DEFAULT, &Processors::default(), &ssds(&[0, 0])), [Cpu::Floating]);
}

#[test]
fn a_pod_stays_within_its_quota_and_its_cpuset() {
    let drives = ssds(&[0, 1].repeat(6));
    for (quota, cores) in [(0, 1), (1, 1), (4, 3), (40, 12)] {
        let pod = Processors { quota: Some(quota), ..machine(2, 32) };
        assert_eq!(cpus(DEFAULT, &pod, &drives), vec![Cpu::Floating; cores]);
    }

    let exclusive = Processors { allowed: parse_cpu_list("40-43,104-107"), quota: Some(8), ..machine(2, 32) };
    assert_eq!(cpus(DEFAULT, &exclusive, &drives), [40, 41, 42].map(Cpu::Pinned));
}

#[test]
fn two_sockets_with_smt_give_each_drive_a_physical_core_near_it() {
    for (nodes, wanted) in
        [([0, 1].repeat(6), "1-6,32-37"), ([1, 1, 0].repeat(4), "1-4,32-39"), (vec![1; 12], "32-43")]
    {
        let drives = ssds(&nodes);
        let wanted = Vec::from_iter(parse_cpu_list(wanted).into_iter().map(Cpu::Pinned));
        assert_eq!(cpus(DEFAULT, &machine(2, 32), &drives), wanted);

        let mut layout = Layout::plan(DEFAULT, &machine(2, 32), &drives);
        for (drive, owners) in drives.iter().zip(layout.deal(&drives)) {
            assert!(owners.iter().all(|core| layout.cores()[usize::from(*core)].is_near(drive)));
        }
        assert!(layout.cores().iter().all(|core| core.slices == 8));
    }
}

#[test]
fn siblings_with_neighbouring_numbers_are_not_both_taken() {
    let mut guest = machine(1, 4);
    guest.online.iter_mut().for_each(|(number, cpu)| cpu.physical_core = number / 2 * 2);
    assert_eq!(cpus(DEFAULT, &guest, &[Drive::UNKNOWN; 8]), [2, 4, 6].map(Cpu::Pinned));
}

#[test]
fn four_hard_disks_share_a_core() {
    let disk = Drive { medium: Medium::HardDisk, numa_node: Some(NumaNode(1)), slices: 1 };
    assert_eq!(cpus(DEFAULT, &machine(2, 8), &[disk; 10]), [8, 9, 10].map(Cpu::Pinned));
}

#[test]
fn hosts_that_name_their_cores_keep_them() {
    let host = Processors { quota: Some(1), ..machine(2, 1) };
    let named = |cores, named: Option<&[u16]>| cpus(CoreSettings { cores, cpus: named }, &host, &ssds(&[1]));
    assert_eq!(named(Some(3), None), [0, 1, 2].map(Cpu::Pinned));
    assert_eq!(named(Some(9), None), [Cpu::Floating; 8]);
    assert_eq!(named(Some(2), Some(&[])), [Cpu::Floating; 2]);
    assert_eq!(named(Some(2), Some(&[3, 0])), [3, 0].map(Cpu::Pinned));
    assert_eq!(named(None, Some(&[3, 0, 7])), [3, 0, 7].map(Cpu::Pinned));
}

#[test]
fn on_one_numa_node_like_numbered_slices_go_to_like_numbered_cores() {
    let drives = ssds(&[0; 8]);
    let owners = Layout::plan(DEFAULT, &machine(1, 16), &drives).deal(&drives);
    assert_eq!(owners, vec![Vec::from_iter(0..8); 8]);
}

#[test]
fn cores_stay_even_wherever_drives_are_and_whenever_they_come() {
    for cores in 1..=12 {
        for sockets in 0..32 {
            let drives = ssds(&[0, 1, 2, 3, 4].map(|bit| sockets >> bit & 1));
            let mut layout =
                Layout::plan(CoreSettings { cores: Some(cores), cpus: None }, &machine(2, 4), &drives);
            for batch in drives.chunks(2) {
                assert!(layout.deal(batch).iter().all(|owners| owners.len() == 8));
                let loads = || layout.cores().iter().map(|core| core.slices);
                assert!(loads().max().unwrap() - loads().min().unwrap() <= 1, "{layout:?}");
            }
        }
    }
}

#[test]
fn a_core_has_slices_of_two_numbers_at_most_where_each_drive_has_a_core() {
    for nodes in [vec![0; 3], vec![0; 6], vec![0; 12], [0, 1].repeat(4), [0, 1].repeat(6)] {
        let drives = ssds(&nodes);
        let mut numbers: BTreeMap<u16, BTreeSet<usize>> = BTreeMap::new();
        for owners in Layout::plan(DEFAULT, &machine(2, 32), &drives).deal(&drives) {
            for (number, core) in owners.into_iter().enumerate() {
                numbers.entry(core).or_default().insert(number);
            }
        }

        let most = numbers.values().map(BTreeSet::len).max().unwrap();
        assert_eq!(most, if drives.len() == 3 { 4 } else { 2 }, "{nodes:?}: {numbers:?}");
    }
}

#[test]
fn each_core_gets_a_drives_worth_where_drives_have_eight_slices_or_two() {
    for (with_eight, with_two) in [(0, 6), (0, 12), (5, 1), (5, 7), (1, 11)] {
        let mut drives = ssds(&vec![0; with_eight + with_two]);
        drives[with_eight..].iter_mut().for_each(|drive| drive.slices = 2);
        let mut layout = Layout::plan(DEFAULT, &machine(1, 32), &drives);

        let mut eighths = vec![0; drives.len()];
        for (drive, owners) in drives.iter().zip(layout.deal(&drives)) {
            for core in owners {
                eighths[usize::from(core)] += 8 / drive.slices;
            }
        }
        assert_eq!(eighths, vec![8; drives.len()], "{with_eight} with eight, {with_two} with two");
    }
}
