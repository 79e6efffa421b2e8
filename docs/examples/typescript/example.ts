// `ratoon dev` prints the URL and the token. Run: npm ci && npm run build && npm start
import { ConnectError, createClient } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";
import { Changes } from "./gen/ratoon/v1/changes_pb.js";
import { Records } from "./gen/ratoon/v1/records_pb.js";
import { Failure_Retry, FailureSchema } from "./gen/ratoon/v1/types_pb.js";

const transport = createConnectTransport({ baseUrl: process.env.URL! });
const records = createClient(Records, transport);
const options = { headers: { Authorization: `Bearer ${process.env.TOKEN}` } };
const collection = { namespace: "default", name: "demo" };
const key = new TextEncoder().encode("alice");

const { fence } = await records.acquireLock({ collection, key, ttlMs: 10_000n }, options);
await records.put({ collection, key, value: new TextEncoder().encode('{"age": 33}') }, options);
await records.acquireLock({ collection, key, fence }, options); // Renew it four times per TTL.
await records.releaseLock({ collection, key, fence }, options);
const page = await records.scan({ collection }, options);
for (const record of page.records) console.log("scanned", new TextDecoder().decode(record.key));

// Follows the changes after the scan. When a node stops, the cursor resumes the watch at another.
const from = { kind: { case: "index", value: page.index } } as const;
let cursor: Uint8Array | undefined;
while (true) {
    try {
        const request = { scope: "default/demo", from, cursor };
        for await (const response of createClient(Changes, transport).watch(request, options)) {
            for (const event of response.events) console.log("changed", new TextDecoder().decode(event.record?.key));
            cursor = response.cursor;
        }
    } catch (error) {
        if (ConnectError.from(error).findDetails(FailureSchema)[0]?.retry === Failure_Retry.NEVER) throw error;
        await new Promise((resolve) => setTimeout(resolve, 1000));
    }
}
