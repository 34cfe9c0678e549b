//! The tables of operations. The gate checks that they are complete.

/// When a step runs, and which limits may refuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mark {
    /// It runs before the limit is reached.
    Setup,
    /// It does not grow, and succeeds at every limit.
    Keeps,
    /// It adds a small or temporary record to what exists, and succeeds at every limit. In full metadata that holds only for
    /// administrators, because keys get none of the part that is reserved for those.
    Upkeep,
    /// It adds records, so only full metadata may refuse it.
    Records,
    /// It needs space.
    Grows,
}

/// A line of a table.
pub struct Step {
    pub mark: Mark,
    /// The HTTP status below all limits.
    pub status: u16,
    /// The API's route with its query, or the name of S3's operation.
    pub target: String,
    pub rest: String,
}

impl Step {
    /// The operation as the product's own list names it.
    pub fn operation(&self) -> &str {
        self.target.split('?').next().unwrap()
    }

    fn parse(line: &str) -> Self {
        let mut words = line.splitn(4, ' ');
        let mut next = || words.next().unwrap_or_default();

        let mark = match next() {
            "setup" => Mark::Setup,
            "keeps" => Mark::Keeps,
            "upkeep" => Mark::Upkeep,
            "records" => Mark::Records,
            "grows" => Mark::Grows,
            _ => panic!("no mark: {line}"),
        };
        Self { mark, status: next().parse().expect(line), target: next().to_owned(), rest: next().to_owned() }
    }
}

/// The steps of `api` or of `s3`, in their order.
pub fn table(name: &str) -> Vec<Step> {
    let path = format!("{}/tests/nightly/limits/{name}.steps", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(Step::parse).collect()
}
