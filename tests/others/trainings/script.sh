# A computation in bash that saves after each step, and at TERM.
state="0 1"
[ -e ckpt/state ] && state=$(cat ckpt/state)
save() { echo "$state" > ckpt/state; }
trap 'echo "saved at TERM"; save; exit 143' TERM
echo "starts at ${state% *}"
while [ "${state% *}" -lt 24 ]; do
    sleep "$EPOCH_S"
    state="$((${state% *} + 1)) $((${state#* } * 31 % 1000003))"
    save
done
echo "result $state"
