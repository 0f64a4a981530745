# shellcheck shell=sh
# Fills the current directory with a site for each name, and a certificate for all of them: a Python package, a Debian
# archive, a Git repository and an npm package. The arguments are the names of the manual's recipes, in their order.
set -eu
index=$1 files=$2 debian=$3 git=$4 npm=$5
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key.pem -out cert.pem \
    -addext "subjectAltName=DNS:$index,DNS:$files,DNS:$git,DNS:$npm"
mkdir -p "$index/simple/hello" "$files" "$debian/debian" "$git" "$npm/-" hello-1.dist-info package

wheel=hello-1-py3-none-any.whl
touch hello.py hello-1.dist-info/RECORD
printf 'Metadata-Version: 2.1\nName: hello\nVersion: 1\n' >hello-1.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >hello-1.dist-info/WHEEL
python3 -m zipfile -c "$files/$wheel" hello.py hello-1.dist-info
echo "<!DOCTYPE html><a href=\"https://$files/$wheel\">$wheel</a>" >"$index/simple/hello/index.html"

printf 'Package: hello\nVersion: 1\nArchitecture: all\n' >"$debian/debian/Packages"

git init --quiet --initial-branch main source
echo hello >source/README
git -C source add README
git -C source -c user.name=test -c user.email=test@example.org commit --quiet --message hello
git clone --quiet --bare source "$git/hello.git"
git -C "$git/hello.git" update-server-info

about='"name": "hello", "version": "1.0.0"'
echo "{$about}" >package/package.json
tar -czf "$npm/-/hello.tgz" package
echo "{\"name\": \"hello\", \"dist-tags\": {\"latest\": \"1.0.0\"},
    \"versions\": {\"1.0.0\": {$about, \"dist\": {\"tarball\": \"https://$npm/-/hello.tgz\"}}}}" >"$npm/hello"
