// Uses Chroma's JavaScript client on the server whose port is the first argument.

import assert from "node:assert/strict";
import { AdminClient, ChromaClient } from "chromadb";

const address = { host: "127.0.0.1", port: Number(process.argv[2]) };
const admin = new AdminClient({ ...address, ssl: false });
await admin.createTenant({ name: "acme" });
await admin.createDatabase({ name: "web", tenant: "acme" });
const client = new ChromaClient({ ...address, tenant: "acme", database: "web" });
await client.heartbeat();
const notes = await client.getOrCreateCollection({ name: "notes", embeddingFunction: null });

const add = (k) => notes.add({ ids: [`n${k}`], embeddings: [[k, 0]], metadatas: [{ k }], documents: [`text ${k}`] });
await Promise.all(Array.from({ length: 20 }, (_, k) => add(k)));
const status = await (await fetch(`http://${address.host}:${address.port}/healthz`)).json();
assert.ok(status.backlog >= 20);
await notes.update({ ids: ["n1"], metadatas: [{ tags: ["a", "b"] }] });
await notes.upsert({ ids: ["n2"], embeddings: [[0, 0.5]] });
await notes.delete({ ids: ["n0"] });
await notes.delete({ where: { k: { $gte: 4 } } });
await assert.rejects(notes.add({ ids: ["x"], embeddings: [[1, 2, 3]] }), /dimension of 2, got 3/);

assert.equal(await notes.count(), 3);
assert.deepEqual((await notes.query({ queryEmbeddings: [[0, 1]] })).ids, [["n2", "n1", "n3"]]);
assert.deepEqual((await notes.get({ ids: ["n1"] })).metadatas, [{ k: 1, tags: ["a", "b"] }]);
await notes.modify({ name: "renamed" });
await client.deleteCollection({ name: "renamed" });
await assert.rejects(add(0), { name: "ChromaNotFoundError" });
