// sdk2.mjs BUCKET FROM TO: the former library for JavaScript.
import AWS from "aws-sdk";
import fs from "node:fs";

const [Bucket, from, to] = process.argv.slice(2);
const s3 = new AWS.S3({ endpoint: process.env.AWS_ENDPOINT_URL, s3ForcePathStyle: true });
await s3.createBucket({ Bucket }).promise();
for (const Key of fs.readdirSync(from)) {
  await s3.upload({ Bucket, Key, Body: fs.createReadStream(`${from}/${Key}`) }).promise();
  fs.writeFileSync(`${to}/${Key}`, (await s3.getObject({ Bucket, Key }).promise()).Body);
}
