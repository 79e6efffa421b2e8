#!/usr/bin/env bash
# A centre and a site, as two temporary clusters. The site mirrors the catalogue; the centre gets the site's sales.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p); wait; rm -r "$PWD"' EXIT
for name in centre site; do
  mkfifo $name.ready
  ratoon dev --json --data $name --config-dir profiles >$name.ready &
  read -r _ <$name.ready
done
centre() { ratoon --config-dir centre/config "$@"; }
site() { ratoon --config-dir site/config "$@"; }

centre namespace create catalog
centre collection create catalog/prices

centre client create lyon --grant catalog=read --grant sales-lyon=write --token 1h >lyon.token
centre mirror create default/sales sales-lyon/sales --keep-deleted --pushed-by lyon

site remote add centre lyon.token --push
site mirror create centre:catalog catalog

site put sales 1001 '{"item": "tea"}'
site delete sales 1001

centre put catalog/prices tea 3.50
until site get catalog/prices tea 2>/dev/null; do sleep 0.2; done
until centre get sales-lyon/sales 1001 2>/dev/null; do sleep 0.2; done
