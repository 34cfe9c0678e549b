// sdk3.mjs BUCKET FROM TO: the current library for JavaScript. It sends streams in chunks, with a trailer.
import { CreateBucketCommand, GetObjectCommand, PutObjectCommand, S3Client } from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import fs from "node:fs";

const [Bucket, from, to] = process.argv.slice(2);
const client = new S3Client();
await client.send(new CreateBucketCommand({ Bucket }));
for (const Key of fs.readdirSync(from)) {
  const params = { Bucket, Key, Body: fs.createReadStream(`${from}/${Key}`) };
  const isLarge = fs.statSync(`${from}/${Key}`).size > 5 << 20;
  await (isLarge ? new Upload({ client, params }).done() : client.send(new PutObjectCommand(params)));
  await fs.promises.writeFile(`${to}/${Key}`, (await client.send(new GetObjectCommand({ Bucket, Key }))).Body);
}
