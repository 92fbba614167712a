# A computation in bash that saves after each step, and at TERM.
state="0 1"
[ -e ckpt/state ] && state=$(cat ckpt/state)
save() { echo "$state" > ckpt/state; }
trap 'echo "saved at TERM"; save; exit 143' TERM
while [ "${state% *}" -lt 50 ]; do
    python pace.py "${state% *}"
    state="$((${state% *} + 1)) $((${state#* } * 31 % 1000003))"
    save
done
echo "result $state"
