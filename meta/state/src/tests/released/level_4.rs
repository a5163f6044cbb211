//! A history of the commands that level 4 introduced.

use super::history::world_at;
use crate::command::Command;
use crate::tests::World;
use crate::tests::placement::set_zone;
use crate::tests::quotas::set_quota;

/// Assigns zones before and after a table exists, and sets a quota that ends with its database.
pub(super) fn history() -> World {
    let mut world = world_at(4);
    let tablets = ["a:1", "b:1"].map(|endpoint| world.register(endpoint));
    world.done(set_zone(&world, tablets[0], "east"));
    world.create("t", &[&tablets]);
    world.done(set_zone(&world, tablets[1], "west"));
    world.restart(tablets[1]);
    world.done(Command::CreateDatabase { name: "limited".into() });
    world.done(set_quota("limited", Some(1 << 30), None));
    world.done(set_quota("db", None, Some(1 << 20)));
    world.done(Command::DropDatabase { name: "limited".into() });
    world
}
