//! Draws policies for the bucket `box`.

use serde_json::{Value, json};

pub const USER: &str = "guest";
pub const DIRECTORIES: [&str; 4] = ["open", "secret", USER, "$x"];

const OBJECT_ACTIONS: [&str; 13] = [
    "s3:GetObject",
    "s3:GetObject",
    "s3:PutObject",
    "s3:DeleteObject",
    "s3:GetObjectTagging",
    "s3:PutObjectTagging",
    "s3:GetObjectAttributes",
    "s3:GetObjectVersion",
    "s3:DeleteObjectVersion",
    "s3:Get*",
    "s3:Put*",
    "s3:Delete*",
    "s3:*",
];
const BUCKET_ACTIONS: [&str; 5] = [
    "s3:ListBucket",
    "s3:ListBucketVersions",
    "s3:ListBucketMultipartUploads",
    "s3:GetBucketLocation",
    "s3:List*",
];
const OBJECTS: [&str; 9] = [
    "box/*",
    "box/*",
    "box/open/*",
    "box/secret/*",
    "box/*/read",
    "box/????/*",
    "box/${aws:username}/*",
    "box/${$}x/*",
    "box/${*}/*",
];

pub struct Statement {
    pub is_deny: bool,
    /// The actions stand in `NotAction`.
    pub is_negated: bool,
    pub actions: Vec<&'static str>,
    pub resources: Vec<&'static str>,
    pub condition: Option<Value>,
}

impl Statement {
    pub fn allow_all() -> Self {
        Self {
            is_deny: false,
            is_negated: false,
            actions: vec!["s3:*"],
            resources: vec!["box", "box/*"],
            condition: None,
        }
    }

    /// A user's own policy has no principal.
    pub fn to_json(&self, principal: Option<&str>) -> Value {
        let resources = Vec::from_iter(self.resources.iter().map(|name| format!("arn:aws:s3:::{name}")));
        let mut statement =
            json!({"Effect": if self.is_deny { "Deny" } else { "Allow" }, "Resource": resources});

        statement[if self.is_negated { "NotAction" } else { "Action" }] = json!(self.actions);
        if let Some(principal) = principal {
            statement["Principal"] = json!({"AWS": [principal]});
        }
        if let Some(condition) = &self.condition {
            statement["Condition"] = condition.clone();
        }
        statement
    }
}

pub struct Generator(fastrand::Rng);

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.usize(..choices.len())].clone()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.0.usize(..count) == 0
    }

    fn one_or_two(&mut self, choices: &[&'static str]) -> Vec<&'static str> {
        let mut chosen = vec![self.pick(choices), self.pick(choices)];
        chosen.truncate(self.0.usize(1..=2));
        chosen.dedup();
        chosen
    }

    fn condition(&mut self, actions: &[&str]) -> Value {
        let mut choices = vec![
            json!({"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}}),
            json!({"NotIpAddress": {"aws:SourceIp": ["10.1.2.3/32", "10.3.0.0/16"]}}),
            json!({"StringLike": {"aws:Referer": "https://a.test/*"}}),
            json!({"StringNotLike": {"aws:Referer": "https://a.test/*"}}),
            json!({"StringEqualsIgnoreCase": {"aws:Referer": "HTTPS://B.TEST/"}}),
            json!({"Null": {"aws:Referer": self.pick(&[true, false])}}),
            json!({"Bool": {"aws:SecureTransport": self.pick(&["true", "false"])}}),
            json!({"StringEquals": {"aws:username": USER}}),
            json!({"DateGreaterThan": {"aws:CurrentTime": self.pick(&["2001-01-01T00:00:00Z", "2201-01-01T00:00:00Z"])}}),
        ];

        if actions == ["s3:ListBucket"] {
            choices = vec![
                json!({"StringLike": {"s3:prefix": ["open/*", "${aws:username}/*"]}}),
                json!({"StringNotEquals": {"s3:prefix": "secret/"}}),
                json!({"NumericLessThanEquals": {"s3:max-keys": self.pick(&["0", "5"])}}),
            ];
        }
        self.pick(&choices)
    }

    fn statement(&mut self, is_deny: bool, is_for_user: bool) -> Statement {
        let (actions, resources) = if self.one_in(4) {
            (self.one_or_two(&BUCKET_ACTIONS), vec!["box"])
        } else {
            (self.one_or_two(&OBJECT_ACTIONS), self.one_or_two(&OBJECTS))
        };

        let condition = self.one_in(3).then(|| self.condition(&actions));
        // MinIO cannot store a bucket policy with `NotAction`.
        Statement { is_deny, is_negated: is_for_user && self.one_in(5), actions, resources, condition }
    }

    /// The first statement allows much, so that the others have something to deny.
    pub fn statements(&mut self, is_for_user: bool) -> Vec<Statement> {
        let first = if self.one_in(2) { Statement::allow_all() } else { self.statement(false, is_for_user) };

        let mut statements = vec![first];
        for _ in 0..self.0.usize(1..=2) {
            let is_deny = self.one_in(2);
            statements.push(self.statement(is_deny, is_for_user));
        }
        statements
    }
}
