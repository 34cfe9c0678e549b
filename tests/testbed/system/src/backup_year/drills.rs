//! Drills, and what becomes of their clones.

use super::Year;
use super::disk::State;
use super::restores::Point;

const PREFIX: &str = "drill-";

impl Year {
    /// Returns the clone's name.
    fn drill_point(&mut self, point: Point) -> String {
        let name = self.name(point.serial);
        let flags = format!("--prefix {PREFIX} --image {name} {}", point.at_flag());
        self.passive.run(&format!("backup drill {} {flags}", self.job().name));

        let clone = format!("{PREFIX}{name}");
        self.passive.contents_of(&clone).assert_is(&self.state_of(point).contents, &clone);
        clone
    }

    /// The clone is written, and outlasts a night that may prune its point. Neither must disturb the other.
    pub(super) fn drill(&mut self) {
        let point = self.any_point();
        let clone = self.drill_point(point);

        let mut wanted = self.state_of(point).contents;
        wanted.blocks[1] = self.next_number();
        self.passive.write(&clone, 1, &wanted.blocks[1..2]);
        self.pass_night();

        self.passive.contents_of(&clone).assert_is(&wanted, &clone);
        self.passive.run(&format!("image rm {clone}"));
    }

    /// A disk is ruined, and the clone that was checked in a drill takes its place. That is a new disk, which needs backups too.
    pub(super) fn send_drill_back(&mut self) {
        let point = self.any_point();
        let clone = self.drill_point(point);
        let State { name, pool, .. } = self.state(point.serial);
        self.trash_disk(point.serial);

        let destination = self.active.destination_flags();
        self.passive.run(&format!("image send {clone} --as {name} --pool {pool} --restore {destination}"));
        self.passive.run(&format!("image rm {clone}"));

        let contents = self.state_of(point).contents;
        self.active.contents_of(&name).assert_is(&contents, &name);
        self.adopt(State::new(&name, &pool, contents));
    }
}
