//! The routes of the operations in `admin::operations`. Most take their request as it is. A *body* of its own is for one whose
//! request is nested, stands for several commands, or can name a file: no body has such a field.

mod access;
mod cluster;
mod images;
mod volumes;

use crate::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    [images::routes(), cluster::routes(), volumes::routes(), access::routes()].into_iter().flatten().collect()
}
