//! The names under which a policy knows a request.
//!
//! AWS gives a request with a version id an action of its own, such as `GetObjectVersion`, and MinIO does not. A policy that was
//! written for either must not be passed by adding an id. So both names forbid such a request, and only the stricter permits it.

/// The version that a request names by its id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum NamedVersion {
    #[default]
    None,
    /// The same request without the id would reach this version too.
    Current,
    Other,
}

/// All names are in lower case.
pub(super) struct ActionNames {
    /// An `Allow` of one of these permits the request, and a `Deny` with one of them in `NotAction` spares it.
    pub permitting: Vec<String>,
    /// A `Deny` of one of these forbids the request, and an `Allow` with one of them in `NotAction` leaves it out.
    pub forbidding: Vec<String>,
}

/// The name of an action on a specific version, if that differs. Both are in lower case.
pub(super) fn versioned_name(action: &str) -> Option<String> {
    let has_one = matches!(action, "getobject" | "deleteobject" | "getobjectattributes")
        || action.ends_with("objecttagging")
        || action.ends_with("objectacl");
    has_one.then(|| action.replace("object", "objectversion"))
}

impl ActionNames {
    pub fn of(action: &str, version: NamedVersion) -> Self {
        let action = action.to_ascii_lowercase();

        // Whoever may download an object learns its attributes anyway, so their own action can only forbid.
        if action == "getobjectattributes" {
            let mut names = Self::of("GetObject", version);
            names.forbidding.extend(Self::of_single(action, version).forbidding);
            return names;
        }
        Self::of_single(action, version)
    }

    fn of_single(action: String, version: NamedVersion) -> Self {
        let versioned = if version == NamedVersion::None { None } else { versioned_name(&action) };
        let Some(versioned) = versioned else {
            return Self { permitting: vec![action.clone()], forbidding: vec![action] };
        };

        // A deletion by id destroys the version, where one without leaves a marker. So only reads are the same with and without.
        let mut permitting = vec![versioned.clone()];
        if version == NamedVersion::Current && action.starts_with("get") {
            permitting.push(action.clone());
        }
        Self { permitting, forbidding: vec![action, versioned] }
    }
}
