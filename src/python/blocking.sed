# Derives the blocking API from the one for asyncio, so that the two cannot differ.
1s/.*/"""The blocking API. It is generated from the one for asyncio: do not edit it."""/
s/\basync (def|with|for)\b/\1/g
s/\bawait //g
s/\bAsync([A-Z])/\1/g
s/__a(enter|exit|iter|next)__/__\1__/g
s/\b_(io|rpc)_async\b/_\1_blocking/
s/\bStopAsyncIteration\b/StopIteration/g
s/\baclose\b/close/g
