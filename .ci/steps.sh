# shellcheck shell=bash
# Runs make targets as steps, for `run` and `release-check`. A step that fails does not stop the later ones.
# Set `results` to a directory first. A step that has passed there is not run again, unless the function
# `is_source_unchanged` failed at its end.

export CARGO_TERM_COLOR=never
export MAKEFLAGS=--no-print-directory
TIMEFORMAT='%0U + %0S'
rm -f "$results/failed" "$results/verdicts"
# `timeout` gives each step a process group of its own, which Ctrl-C does not reach.
trap 'cat "$results"/*.pid 2>/dev/null | xargs -r kill; jobs -pr | xargs -r kill' EXIT

# Ends a command that hangs, with all its children. The command gets a session of its own, because Linux
# shares the CPU between sessions first: a step with many busy threads then cannot starve one beside it.
# usage: limited PID_FILE COMMAND...
limited() {
  setsid timeout --kill-after=30 "$STEP_SECONDS_MAX" "${@:2}" &
  echo $! >"$1"
  wait $!
  local status=$?
  rm -f "$1"
  return $status
}

# usage: step TARGET [VARIABLE=VALUE...]
step() {
  local name=$* started=$SECONDS verdict=passed
  local file=$results/${name//[^A-Za-z0-9]/-}
  if [ -e "$file.passed" ]; then
    echo "=== $name: has passed before" | tee -a "$results/verdicts"
    return
  fi

  printf '\n=== %s\n' "$name"
  if { time limited "$file.pid" make "$@" 2>&1 | tee "$file.log"; } 2>"$file.cpu"; then
    ! is_source_unchanged || touch "$file.passed"
  else
    verdict=FAILED
    echo "$file.log" >>"$results/failed"
  fi
  printf '=== %s: %s in %d s, with %d s of CPU time, at minute %d\n' "$name" $verdict $((SECONDS - started)) \
    $(($(<"$file.cpu"))) $((SECONDS / 60)) | tee -a "$results/verdicts"
}

steps() {
  local name
  for name; do step "$name"; done
}

# Runs the steps that `plan` prints.
planned_steps() {
  local plan line
  if ! plan=$(.ci/plan 2>"$results/plan.log"); then
    echo "$results/plan.log" >>"$results/failed"
    return
  fi
  while read -r -u 4 line; do
    [ -z "$line" ] || eval "step $line"
  done 4<<<"$plan"
}

# Repeats the end of each failed step, because the cause is otherwise thousands of lines above. Then prints
# all verdicts, and the summaries of the test runners. Fails if a step has failed.
finish() {
  [ ! -e "$results/failed" ] || xargs -d '\n' tail --verbose -n 50 <"$results/failed"
  echo
  cat "$results/verdicts"
  echo
  cat "$results"/*.log | grep -E '^[0-9]+ (passed|failed)'
  cat "$results"/test*.log | grep -E '^ *(Summary|FAIL|TIMEOUT|SIG[A-Z]+) \[' | awk '!seen[$0]++' | grep . \
    || echo 'no tests ran: see the errors above'
  [ ! -e "$results/failed" ]
}
